"""Mounts a file over itself with FUSE, and delays its writes to a fixed rate.

    disk.py BYTES_A_SECOND FILE

It adds a byte to FILE.flushes for each flush. While FILE.fault exists, the first write that contains that
file's bytes fails, and deletes it.

It exits when the file is unmounted and closed. The messages are those of <linux/fuse.h>.
"""

import ctypes
import errno
import os
import stat
import struct
import sys
import time
from pathlib import Path

GETATTR, OPEN, READ, WRITE, RELEASE, FSYNC, INIT, INTERRUPT = 3, 14, 15, 16, 18, 20, 26, 36
REQUEST = struct.Struct("<4xIQ24x")
RESPONSE = struct.Struct("<IiQ")
RANGE = struct.Struct("<8xQI20x")
VERSION = (7, 22)
BIG_WRITES = 1 << 5
DIRECT_IO = 1 << 0
MAX_WRITE = 128 * 1024

BURST = 0.02
"""Seconds of unused time that later writes may use, which makes up for the server's waits for the CPU."""


class PacedFile:
    def __init__(self, path: str, rate: float) -> None:
        self._file = os.open(path, os.O_RDWR)
        self._rate = rate
        self._free_at = 0.0
        self._flushes = os.open(f"{path}.flushes", os.O_WRONLY | os.O_CREAT)
        self._fault = Path(f"{path}.fault")

    def respond(self, operation: int, body: memoryview) -> bytes | int:
        """Return the body of the response, or the number of an error."""
        if operation == INIT:
            return struct.pack("<4I4xI", *VERSION, 0, BIG_WRITES, MAX_WRITE)
        if operation == GETATTR:
            size = os.fstat(self._file).st_size
            return struct.pack("<16x2Q44x2I20x", 1, size, stat.S_IFREG | 0o600, 1)
        if operation == OPEN:
            return struct.pack("<8xI4x", DIRECT_IO)
        if operation == READ:
            offset, size = RANGE.unpack_from(body)
            return os.pread(self._file, size, offset)
        if operation == WRITE:
            if self._fault.exists() and self._fault.read_bytes() in bytes(body):
                self._fault.unlink()
                return errno.EIO
            offset, size = RANGE.unpack_from(body)
            self._free_at = max(self._free_at, time.monotonic() - BURST) + size / self._rate
            time.sleep(max(0.0, self._free_at - time.monotonic()))
            return struct.pack("<I4x", os.pwrite(self._file, body[RANGE.size :], offset))
        if operation == FSYNC:
            os.write(self._flushes, b".")
        return b"" if operation in {FSYNC, RELEASE} else errno.ENOSYS


def main(rate: float, path: str) -> None:
    file, device = PacedFile(path, rate), os.open("/dev/fuse", os.O_RDWR)
    options = f"fd={device},rootmode={stat.S_IFREG:o},user_id=0,group_id=0"
    if ctypes.CDLL(None, use_errno=True).mount(b"paced", os.fsencode(path), b"fuse", 0, options.encode()):
        raise OSError(ctypes.get_errno(), f"cannot mount {path} with FUSE")
    try:
        while True:
            request = memoryview(os.read(device, 2 * MAX_WRITE))
            operation, number = REQUEST.unpack_from(request)
            if operation != INTERRUPT:
                body = file.respond(operation, request[REQUEST.size :])
                status, body = (-body, b"") if isinstance(body, int) else (0, body)
                os.write(device, RESPONSE.pack(RESPONSE.size + len(body), status, number) + body)
    except OSError as error:
        if error.errno != errno.ENODEV:
            raise


if __name__ == "__main__":
    main(float(sys.argv[1]), sys.argv[2])
