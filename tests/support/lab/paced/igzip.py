"""Decompresses gzip from standard input, at a fixed rate of compressed bytes.

    igzip.py BYTES_A_SECOND LOG

It logs the size of each chunk as a line, so that an unpacking counts even if containerd kills it.
"""

import sys
import time
import zlib

CHUNK = 64 * 1024
GZIP = zlib.MAX_WBITS | 16


def main(rate: float, log_path: str) -> None:
    member, due_at = zlib.decompressobj(GZIP), time.monotonic()
    with open(log_path, "a", buffering=1) as log:  # noqa: PTH123 - pathlib would double the start-up time
        while chunk := sys.stdin.buffer.read(CHUNK):
            print(len(chunk), file=log)
            # The schedule is fixed at the start, so the program catches up after a wait for the CPU.
            due_at += len(chunk) / rate
            time.sleep(max(0.0, due_at - time.monotonic()))
            while chunk:
                if member.eof:
                    member = zlib.decompressobj(GZIP)
                sys.stdout.buffer.write(member.decompress(chunk))
                chunk = member.unused_data
    if not member.eof:
        sys.exit("unexpected end of file")


if __name__ == "__main__":
    main(float(sys.argv[1]), sys.argv[2])
