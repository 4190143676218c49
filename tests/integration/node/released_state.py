"""A node that runs on an earlier release's state directory."""

import http.client
import json
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from lab import images
from lab.layout_node import LayoutNode
from lab.page import read_page

TESTS = Path(__file__).parents[2]
RELEASED = json.loads((TESTS / "golden" / "running-node.json").read_text())
IMAGE = images.image(52)
DIGESTS = {"manifest": IMAGE.root.digest, "blob": IMAGE.blobs[0].digest}


class UpgradedNode(LayoutNode):
    """A node with an image in its layout, and a state directory written by an earlier release."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, "a")
        # Use the mirror's own port as the registry, so that a miss contacts no other host.
        self.image = f"127.0.0.1:{self.registry}/team/app:v1"
        self._write_layout(self.layout)
        for name, content in RELEASED["state"].items():
            text = json.dumps(content).replace("{image}", self.image)
            (self.state / name).write_text(text.replace("{manifest}", IMAGE.root.digest))
        self.start()

    def _write_layout(self, root: Path) -> None:
        for blob in (*IMAGE.manifests, *IMAGE.blobs):
            path = root / "blobs" / blob.digest.replace(":", "/")
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(b"".join(blob.chunks()))
        entry = IMAGE.root.descriptor(annotations={"org.opencontainers.image.ref.name": self.image})
        (root / "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": [entry]}))
        (root / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')

    def is_ready(self) -> bool:
        """Whether the node responds and has verified its image, which it must do before serving it."""
        try:
            return self.ask(self.status, "/readyz") == 200 and self.json("status.json")["store"]["tags"] == 1
        except ConnectionRefusedError:
            return False

    def ask(self, port: int, path: str) -> int:
        with self.asked(port, path) as response:
            return response.status

    def json(self, name: str) -> dict:
        return json.loads(self.page(f"/api/{name}")[1])

    def page(self, path: str) -> tuple[int, bytes]:
        return read_page(self.state, path.format(image=self.image, **DIGESTS))

    @contextmanager
    def asked(self, port: int, path: str) -> Iterator[http.client.HTTPResponse]:
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
            connection.request("GET", path.format(image=self.image, **DIGESTS))
            yield connection.getresponse()
