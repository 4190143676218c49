"""The commands of docs/tutorial.md, in order. `scripts/make tutorial` writes their output into the page."""

import os
import re
import sys

from kube.documents import code_block, command
from kube.release import IMAGE, Release
from kubelab.archives import program_image
from kubelab.cluster import ROOT
from kubelab.programs import program
from lab.images import MIB
from lab.manual import EXAMPLE
from lab.process import run
from lab.registry import HOST

PAGE = "docs/tutorial.md"
EXAMPLE_HOST = "registry.example.com"


class Reader:
    """Types the page's commands one after the other, and keeps what they print."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._page = (ROOT / PAGE).read_text()
        self._plugin = cluster.directory / "plugin"
        self._printed = {}
        self.remaining = [found["command"] for found in EXAMPLE.finditer(self._page)]

    def install_plugin(self):
        """Stand in for `pipx install --python python3 ./plugin`, without a download."""
        options = ("--no-deps", "--no-build-isolation", f"--target={self._plugin}")
        run(sys.executable, "-m", "pip", "install", *options, str(ROOT / "plugin"))

    def type(self, command):
        environment = f"export PATH=$PATH:{self._plugin}/bin PYTHONPATH={self._plugin}"
        return self._cluster.shell(f"{environment}; exec 2>&1; {command.replace(EXAMPLE_HOST, HOST)}")

    def run(self, containing, *, shown=".*"):
        """Run the next command, which must contain this text, and return its output.

        The page gets the part of the output that matches `shown`.
        """
        command = self.remaining.pop(0)
        assert containing in command
        output = self.type(command)
        printed = re.search(shown, output, re.DOTALL)[0].replace(HOST, EXAMPLE_HOST)
        padding = " " * (len(EXAMPLE_HOST) - len(HOST))  # keeps a table's header above its columns
        self._printed[command] = re.sub(r"^IMAGE", f"IMAGE{padding}", printed)
        return output

    def update_page(self):
        page = EXAMPLE.sub(lambda found: found["head"] + self._printed[found["command"]], self._page)
        (ROOT / PAGE).write_text(page)


def test_the_tutorial_works_as_written(cluster, request):
    reader, release = Reader(cluster), Release(cluster, IMAGE)
    release.remember_hosts()
    cluster.registry.start()
    request.addfinalizer(cluster.registry.start)
    image = program_image(program("pause"), layers={830: 32 * MIB})
    cluster.push(image, "shop/web", "v1")

    assert "3 of 3 members checked" in reader.run(
        "scripts/install", shown=r"[^\n]*\n==> spegel-gossip is installed\n"
    )
    reader.install_plugin()
    assert reader.type("kubectl spegel-gossip members").count(" alive ") >= 3

    # A registry on the same machine can be faster than a peer, and a pull then rightly leaves the peer.
    cluster.registry.namespace.limit_bandwidth(100)
    cluster.shell(code_block(PAGE, "kubectl apply"))
    assert re.search(r"shop/web:v1 .* linux/amd64 +2\b", reader.run("images"))
    sources = reader.run("why web-0")
    assert "MB from the registry" in sources
    assert re.search(r"from n\d", sources)
    release.assert_sent_once(image)
    cluster.registry.namespace.lift_bandwidth_limit()

    cluster.registry.stop()
    cluster.shell(code_block(PAGE, "kubectl scale"))
    assert re.search(r"source: .* from n\d", reader.run("why web-2"))
    assert re.search(rf"{HOST} .*down", reader.type("kubectl spegel-gossip doctor"))

    cluster.registry.start()
    cluster.shell(code_block(PAGE, "helm uninstall"))
    assert "3 nodes are cleaned" in cluster.shell(command("docs/tasks/uninstall.md", "kubectl events"))
    release.wait_gone()
    assert release.changed_nodes() == []

    assert reader.remaining == []
    if "UPDATE_EXAMPLES" in os.environ:
        reader.update_page()
