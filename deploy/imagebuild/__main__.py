"""Usage: python -m imagebuild WORK_DIRECTORY amd64|arm64|lock-debian|lock-conda."""

import os
import runpy
import sys
from pathlib import Path

from imagebuild import MACHINES, ROOT, BuildError, conda, lock, step
from imagebuild.archives import open_archive
from imagebuild.oci import image_archive
from imagebuild.program import build_wheel, download_wheels, program_layer
from imagebuild.sbom import sbom_of
from imagebuild.system import CONDA_PACKAGES, DEBIAN_PACKAGES, system_layer


def build(architecture: str, work: Path) -> None:
    version = runpy.run_path(str(ROOT / "spegel_gossip" / "version.py"))["__version__"]
    created_at = int(os.environ["SOURCE_DATE_EPOCH"])
    step(f"downloading the packages for {architecture}")
    debian_packages = lock.download(open_archive(architecture, work), lock.read_lock(architecture))
    conda_packages = conda.download(lock.read_lock(architecture, conda.LOCK))
    wheels = download_wheels(architecture, work)

    step(f"building spegel-gossip {version} for {architecture}")
    wheels.append(Path(os.environ.get("WHEEL") or build_wheel(work)))
    # The system layer has no date, so that nodes keep it until one of its packages changes.
    layers = [
        system_layer(debian_packages, conda_packages).to_tar(0),
        program_layer(wheels).to_tar(created_at),
    ]
    archive = image_archive(layers, architecture=architecture, version=version, created_at=created_at)

    output = ROOT / "dist" / f"spegel-gossip-{version}-{architecture}.tar"
    output.parent.mkdir(exist_ok=True)
    # The archive appears last and at once, so that scripts/install never reuses an interrupted build.
    partial = output.with_suffix(".part")
    partial.write_bytes(archive)
    output.with_suffix(".cdx.json").write_text(sbom_of(partial), "utf-8")
    partial.replace(output)
    packed = len(archive) / 1e6
    unpacked = sum(map(len, layers)) / 1e6
    step(f"{output.relative_to(ROOT)}: {packed:.0f} MB packed, {unpacked:.0f} MB unpacked")


def lock_debian(work: Path) -> None:
    archives = [open_archive(architecture, work) for architecture in MACHINES]
    lock.write_lock([package for archive in archives for package in lock.newest(archive, DEBIAN_PACKAGES)])
    source = "Debian's signed index" if archives[0].checks_signatures else "the mirror, without a signature"
    step(f"{lock.LOCK.relative_to(ROOT)}: {len(DEBIAN_PACKAGES)} packages, with hashes from {source}")


def lock_conda(work: Path) -> None:
    packages = [one for architecture in MACHINES for one in conda.newest(architecture, CONDA_PACKAGES, work)]
    lock.write_lock(packages, conda.LOCK)
    step(f"{conda.LOCK.relative_to(ROOT)}: {len(CONDA_PACKAGES)} packages")


if __name__ == "__main__":
    _, directory, task = sys.argv
    try:
        if task == "lock-debian":
            lock_debian(Path(directory))
        elif task == "lock-conda":
            lock_conda(Path(directory))
        else:
            build(task, Path(directory))
    except (BuildError, OSError) as error:
        sys.exit(f"image: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
