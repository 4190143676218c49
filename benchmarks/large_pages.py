"""Runs a Python program whose pipes have as few slots as on a kernel with larger pages.

    python -P large_pages.py KIB PROGRAM [ARGUMENT...]

Each slot of a real kernel also holds more of a file, so this overstates the cost of sending files.
"""

import fcntl
import resource
import runpy
import sys


def imitate(page_bytes: int) -> None:
    factor = page_bytes // resource.getpagesize()
    real_fcntl = fcntl.fcntl

    def scaled_fcntl(fd: int, command: int, argument: int = 0) -> int:
        if command in {fcntl.F_SETPIPE_SZ, fcntl.F_GETPIPE_SZ}:
            return factor * real_fcntl(fd, command, argument // factor)
        return real_fcntl(fd, command, argument)

    fcntl.fcntl = scaled_fcntl
    resource.getpagesize = lambda: page_bytes


if __name__ == "__main__":
    imitate(int(sys.argv[1]) << 10)
    del sys.argv[:2]
    runpy.run_path(sys.argv[0], run_name="__main__")
