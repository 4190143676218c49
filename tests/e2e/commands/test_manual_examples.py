"""The manual's examples show what the commands print. `scripts/make examples` rewrites them.

Each command that is followed by its output runs, without the plugin, on node-3 of this cluster:

    registry.lab/shop/api:v1, :v2, :v3   pulled by node-1 from the registry, then by node-2 and node-3
    registry.lab/shop/web:v7             on node-1 and node-2
    registry.lab/shop/cron:v1            on node-1 only

The tutorial needs Kubernetes, and has a test of its own.
"""

import os
import re
import shlex
import subprocess
from pathlib import Path

from lab import images, kubelet
from lab.cluster import Lab
from lab.containerd import ANY
from lab.manual import EXAMPLE
from lab.node import PROGRAM, Node
from lab.process import WAIT_TIMEOUT, wait_until

CONTAINERD_VERSIONS = ANY

ROOT = Path(__file__).parents[3]
PAGES = [
    page for page in (ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md"))) if page.name != "tutorial.md"
]

ZONES = ("zone-a", "zone-a", "zone-b")
IMAGES = [("api", "v1", 3), ("api", "v2", 3), ("api", "v3", 3), ("web", "v7", 2), ("cron", "v1", 1)]
"""Each image's name and tag, and the number of nodes that pull it."""

USUAL_PATHS = {
    "state": "/var/lib/spegel-gossip",
    "certs.d": "/etc/containerd/certs.d",
    "": "/var/lib",
}
"""The lab's directories in a node's folder, and where an installation has them."""


def start_cluster(lab: Lab) -> None:
    kubelet.enable_cri(lab.nodes)
    for number, (node, zone) in enumerate(zip(lab.nodes, ZONES, strict=True), start=1):
        node.name = f"node-{number}"
        node.start(
            f"--zone={zone}",
            "--no-bypass-slow-peers",
            seeds=[other.address for other in lab.nodes if other is not node],
        )
    for node in lab.nodes:
        node.wait_ready()
        node.wait_members(*(one.name for one in lab.nodes))
        node.wait_settled()
    for seed, (name, tag, count) in enumerate(IMAGES):
        reference = lab.registry.push(
            images.image(5500 + seed, [8 * images.MIB, 4 * images.MIB]), f"shop/{name}", tag
        )
        for node in lab.nodes[:count]:
            assert kubelet.pull(node, reference).image_id
            lab.nodes[-1].wait_holders(reference, node.name)
    wait_until(lambda: not lab.nodes[-1].admin("/cluster/images")["unknown"], what="the surveys")


def output_of(node: Node, arguments: str) -> str:
    """Return what a terminal shows: both output streams, whatever the exit code."""
    settings = {"SPEGEL_GOSSIP_STATE_DIR": str(node.directory / "state"), "PYTHONUNBUFFERED": "1"}
    printed = subprocess.run(
        node.namespace.argv(str(PROGRAM), *shlex.split(arguments)),
        env=os.environ | settings,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=WAIT_TIMEOUT,
        check=False,
    ).stdout
    printed = printed.replace(str(node.containerd.socket), "/run/containerd/containerd.sock")
    printed = printed.replace(str(node.containerd.root), "/var/lib/containerd")
    for name, usual in USUAL_PATHS.items():
        printed = printed.replace(str(node.directory / name), usual)
    return printed


def in_the_pod(arguments: str) -> str:
    """Return the arguments that the plugin passes on."""
    return "doctor --cluster" if arguments == "doctor" else arguments.removesuffix(" --node node-3")


def with_real_output(page: str, node: Node) -> str:
    def run(example: re.Match[str]) -> str:
        arguments = example["command"].removeprefix("kubectl spegel-gossip ")
        return example["head"] + output_of(node, in_the_pod(arguments))

    return EXAMPLE.sub(run, page)


def wording(page: str) -> list[str]:
    """Return the lines of a page's examples without what differs between runs: quantities and node names."""
    text = "".join(example["output"] for example in EXAMPLE.finditer(page))
    text = re.sub(r"(?m)^  from node-\d:", "from ONE NODE:", text)
    text = re.sub(r"node-\d(?:(?:, ?| and )node-\d)*", "NODES", text)
    text = re.sub(r"\d[\d.,]*(?: ?(?:[kMG]?B|ms|s|min)\b)?", "#", text)
    return [" ".join(line.split()) for line in text.splitlines()]


def test_the_examples_show_what_the_commands_print(lab: Lab) -> None:
    start_cluster(lab)

    shown = {page: page.read_text() for page in PAGES}
    real = {page: with_real_output(text, lab.nodes[-1]) for page, text in shown.items()}

    assert any(map(wording, shown.values()))
    for page in PAGES:
        if "UPDATE_EXAMPLES" not in os.environ:
            assert wording(real[page]) == wording(shown[page]), f"{page.name}: run scripts/make examples"
        elif wording(real[page]) != wording(shown[page]):
            page.write_text(real[page])
