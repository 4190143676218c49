"""Builds the image for each architecture, and pushes them under one tag."""

import hashlib
import json
import sys
import tarfile
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from installer import RELEASE, ROOT, step
from installer.cluster import run
from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.oci.reference import Reference
from spegel_gossip.version import __version__

IMAGE_SOURCES = ("spegel_gossip/**/*", "pyproject.toml", "deploy/*.txt", "deploy/imagebuild/*")
INDEX_TYPE = "application/vnd.oci.image.index.v1+json"


def build_image(architecture: str) -> Path:
    """Return the image archive, building it unless it is newer than its sources."""
    archive = ROOT / "dist" / f"spegel-gossip-{__version__}-{architecture}.tar"
    sources = [path for pattern in IMAGE_SOURCES for path in ROOT.glob(pattern)]
    changed_at = max(path.stat().st_mtime for path in sources if path.is_file() and path.suffix != ".pyc")
    if archive.exists() and archive.stat().st_mtime > changed_at:
        step(f"{archive.relative_to(ROOT)} is up to date")
    else:
        run(ROOT / "scripts" / "image", architecture, remedy="see docs/install/image.md")
    return archive


def merge_archives(archives: Mapping[str, Path], layout: Path) -> str:
    """Write one multi-platform image from an archive per architecture, and return its hex digest."""
    blobs = layout / "blobs" / "sha256"
    blobs.mkdir(parents=True)
    manifests = []
    for architecture, path in sorted(archives.items()):
        with tarfile.open(path) as archive:
            files = {
                Path(member.name).name: file.read()
                for member in archive
                if (file := archive.extractfile(member))
            }
        (layout / "oci-layout").write_bytes(files.pop("oci-layout"))
        (manifest,) = json.loads(files.pop("index.json"))["manifests"]
        manifest.pop("annotations", None)
        manifests.append(manifest | {"platform": {"os": "linux", "architecture": architecture}})
        for name, content in files.items():
            (blobs / name).write_bytes(content)
    index = _index(manifests)
    digest = hashlib.sha256(index).hexdigest()
    (blobs / digest).write_bytes(index)
    descriptor = {"mediaType": INDEX_TYPE, "digest": f"sha256:{digest}", "size": len(index)}
    (layout / "index.json").write_bytes(_index([descriptor]))
    return digest


def _index(manifests: Sequence[object]) -> bytes:
    return json.dumps({"schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": manifests}).encode()


def lay_out(architectures: Iterable[str], layout: Path) -> str:
    """Build the image into an image layout, and return its tag.

    The tag is derived from the content, because nodes pull a tag only once.
    """
    archives = {name: build_image(name) for name in architectures}
    return f"{__version__}-{merge_archives(archives, layout)[:12]}"


def push_image(layout: Path, name: str, *, plain_http: bool) -> None:
    step(f"pushing {name}")
    program = Path(sys.executable).with_name("spegel-gossip")
    options = ["--plain-http"] if plain_http else []
    run(program, "push", layout, name, *options, remedy="the cluster is unchanged")


def parse_repository(text: str) -> str:
    """Validate the REPOSITORY argument.

    It must name a registry, so that nothing is pushed to Docker Hub by accident.
    """
    registry, _, path = text.rstrip("/").partition("/")
    names_registry = registry == "localhost" or "." in registry or ":" in registry
    if not names_registry or "://" in text or ":" in path or "@" in path:
        raise ValueError(
            "write REGISTRY/NAME without a scheme or tag, as in registry.example.com/spegel-gossip"
        )
    repository = f"{registry}/{path or RELEASE}"
    try:
        Reference.parse(repository)
    except SpegelGossipError as exc:
        raise ValueError(str(exc)) from exc
    return repository
