"""Pulls an image into an OCI layout by running `spegel-gossip pull` through the local mirror.

Using a subprocess keeps the registry credentials (the user's Docker config) out of the mirror's process, and
frees the registry client's memory after each pull.
"""

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

import trio

from spegel_gossip.interfaces.pulling import MAX_DETAIL, PULL_TIMEOUT, PullFailedError, PullProblem
from spegel_gossip.oci.reference import Reference

EXIT_UNAUTHORISED: Final = os.EX_NOPERM
EXIT_UNKNOWN_IMAGE: Final = os.EX_NOINPUT

_PROBLEMS: Final = {
    EXIT_UNAUTHORISED: PullProblem.UNAUTHORISED,
    EXIT_UNKNOWN_IMAGE: PullProblem.UNKNOWN_IMAGE,
}
_PROGRAM: Final = "from spegel_gossip.cli.pull_worker import main; main()"


class LayoutPuller:
    """An `ImagePuller` that downloads images into an OCI image layout."""

    def __init__(self, root: Path, *, mirror: str) -> None:
        self._root = root
        self._mirror = mirror

    async def pull(self, image: Reference) -> None:
        """Pull an image. If cancelled, partial blobs remain for the next pull to resume."""
        command = [sys.executable, "-c", _PROGRAM, str(image), "--quiet"]
        command += ["--layout", str(self._root), "--mirror", self._mirror]
        with trio.move_on_after(PULL_TIMEOUT):
            try:
                result = await trio.run_process(
                    command,
                    stdin=subprocess.DEVNULL,
                    capture_stdout=True,
                    capture_stderr=True,
                    check=False,
                )
            except OSError as exc:
                raise PullFailedError(
                    PullProblem.FAILED, f"cannot start the `spegel-gossip pull` subprocess: {exc}"
                ) from exc
            if result.returncode != 0:
                raise _failure(result.returncode, result.stderr)
            return
        raise PullFailedError(
            PullProblem.TIMED_OUT, f"`spegel-gossip pull` timed out after {PULL_TIMEOUT:.0f} s"
        )


def _failure(status: int, stderr: bytes) -> PullFailedError:
    lines = stderr.decode(errors="replace").strip().splitlines()
    detail = lines[-1][-MAX_DETAIL:] if lines else f"`spegel-gossip pull` exited with status {status}"
    return PullFailedError(_PROBLEMS.get(status, PullProblem.FAILED), detail)
