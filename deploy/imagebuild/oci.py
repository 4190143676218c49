"""The image's configuration, and its form as an OCI archive."""

import gzip
import hashlib
import io
import json
from collections.abc import Sequence
from datetime import UTC, datetime

from imagebuild.tree import Entry, Tree

NAME = "ghcr.io/spegel-gossip/spegel-gossip"
"""The chart's default repository, under which k3s imports the archive."""

MEDIA_TYPE = "application/vnd.oci.image"

CONFIG = {
    # Enough for `pull`, `push` and `serve`. `run` needs containerd's socket and content, which are owned by
    # root, so the chart sets runAsUser: 0 and drops all capabilities.
    "User": "65532:65532",
    "Env": ["PATH=/usr/local/bin:/usr/bin", "LANG=C.UTF-8"],
    "Entrypoint": ["/usr/local/bin/spegel-gossip"],
    "Cmd": ["run"],
}


def image_archive(layers: Sequence[bytes], *, architecture: str, version: str, created_at: int) -> bytes:
    """Return the archive of an image, given its uncompressed layers."""
    layout = Tree({"oci-layout": Entry(_json({"imageLayoutVersion": "1.0.0"}))})

    def add(kind: str, blob: bytes) -> dict[str, object]:
        digest = _digest(blob)
        layout[f"blobs/{digest.replace(':', '/')}"] = Entry(blob)
        return {"mediaType": f"{MEDIA_TYPE}.{kind}", "digest": digest, "size": len(blob)}

    created = datetime.fromtimestamp(created_at, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    labels = {"org.opencontainers.image.title": "spegel-gossip", "org.opencontainers.image.version": version}
    config = {
        "created": created,
        "architecture": architecture,
        "os": "linux",
        "config": {**CONFIG, "Labels": labels},
        "rootfs": {"type": "layers", "diff_ids": [_digest(layer) for layer in layers]},
        "history": [{"created": created, "created_by": "scripts/image"} for _ in layers],
    }
    manifest = {
        "schemaVersion": 2,
        "mediaType": f"{MEDIA_TYPE}.manifest.v1+json",
        "config": add("config.v1+json", _json(config)),
        "layers": [add("layer.v1.tar+gzip", _compress(layer)) for layer in layers],
    }
    descriptor = add("manifest.v1+json", _json(manifest))
    descriptor["annotations"] = {"org.opencontainers.image.ref.name": f"{NAME}:{version}"}
    layout["index.json"] = Entry(_json({"schemaVersion": 2, "manifests": [descriptor]}))
    return layout.to_tar(created_at)


def _compress(layer: bytes) -> bytes:
    # gzip.compress would record the host's operating system.
    output = io.BytesIO()
    with gzip.GzipFile(fileobj=output, mode="wb", compresslevel=7, mtime=0) as stream:
        stream.write(layer)
    return output.getvalue()


def _digest(blob: bytes) -> str:
    return f"sha256:{hashlib.sha256(blob).hexdigest()}"


def _json(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()
