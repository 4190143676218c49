"""Builds as a CI job runs them: each has a new BuildKit daemon, which has no content yet."""

import shutil
import tempfile
import time
from pathlib import Path

from lab.absent import not_run
from lab.containerd import TOOLS
from lab.network import Namespace
from lab.process import WAIT_TIMEOUT, Process, run, wait_until

VERSION = "0.35.1"


def buildkit_directory() -> Path:
    """Return the directory of buildkitd and buildctl."""
    directory = TOOLS / f"buildkit-{VERSION}"
    if not (directory / "buildctl").exists():
        not_run(f"there is no {directory}: scripts/make buildkit builds it")
    return directory


def mirror_settings(mirror: str, registry: str = "docker.io") -> str:
    """Return a buildkitd.toml that asks the mirror at `HOST:PORT` first, in plain HTTP."""
    return f'[registry."{registry}"]\n  mirrors = ["{mirror}"]\n[registry."{mirror}"]\n  http = true\n'


def build(
    namespace: Namespace, base: str, *options: str, settings: str = "", timeout: float = WAIT_TIMEOUT
) -> float:
    """Copy a file onto `base`, for which BuildKit must download and unpack all of its layers.

    Args:
        namespace: stands for the pod, and must know the registry's name and CA
        base: the image after `FROM`
        options: further options of `buildctl build`, such as `--opt=platform=linux/arm64`
        settings: the content of buildkitd.toml
        timeout: the seconds that the build may take

    Returns:
        The seconds that the build took, without the daemon's start.

    Raises:
        CommandError: the build failed.
    """
    programs, job = buildkit_directory(), Path(tempfile.mkdtemp(prefix=f"{namespace.name}-build-"))
    (job / "buildkitd.toml").write_text(settings)
    (context := job / "context").mkdir()
    (context / "Dockerfile").write_text(f"FROM {base}\nCOPY Dockerfile /\n")
    address = f"--addr=unix://{job}/buildkitd.sock"
    places = (f"--config={job}/buildkitd.toml", f"--root={job}/root", f"--otel-socket-path={job}/otel.sock")
    argv = namespace.argv(str(programs / "buildkitd"), address, *places, "--containerd-worker=false")
    daemon = Process(argv, log=job / "buildkitd.log")
    try:
        wait_until(
            lambda: "running server on" in daemon.log.read_text(),
            what="buildkitd",
            logs=[daemon.log],
            still_possible=daemon.is_running,
        )
        # The client requests the registry's tokens, so it runs in the namespace too.
        client = ("env", f"DOCKER_CONFIG={job}", str(programs / "buildctl"), address, "build")
        sources = ("--frontend=dockerfile.v0", f"--local=context={context}", f"--local=dockerfile={context}")
        started_at = time.monotonic()
        run(*namespace.argv(*client, *sources, "--progress=plain", *options), timeout=timeout)
        return time.monotonic() - started_at
    finally:
        daemon.kill()
        shutil.rmtree(job, ignore_errors=True)
