"""Names the step that a cluster needs if its nodes must pull imported images from each other."""

import json
import subprocess
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from installer import RELEASE
from installer.cluster import Cluster
from installer.nodes import is_ready
from installer.pods import MIRROR_SELECTOR
from kubectl_spegel_gossip.releases import CONTAINER
from spegel_gossip.cli.output import print_line
from spegel_gossip.util.findings import format_names

PAGE = "docs/tasks/outages.md"

AIR_GAP = {"resolvePolicies": [".*=cluster"], "tagPolicies": [":latest$=cluster"]}


def print_unshared_imports(cluster: Cluster) -> None:
    """Ask a mirror for the cluster's images. Print nothing if no import needs a policy, or in doubt."""
    for pod in [*filter(is_ready, cluster.items("pods", MIRROR_SELECTOR))][:1]:
        where = cluster.kubectl_argv("exec", pod["metadata"]["name"], f"--container={CONTAINER}")
        argv = [*where, "--", RELEASE, "images", "--json", "--at-risk"]
        done = subprocess.run(argv, capture_output=True, text=True, check=False)  # noqa: S603
        with suppress(ValueError):
            for line in import_advice(json.loads(done.stdout)):
                print_line(line)


def import_advice(catalog: Mapping[str, Any]) -> list[str]:
    """`catalog` is the output of `images --json`."""
    names = [image["name"] for image in catalog.get("images", []) if image.get("needs_policy")]
    if not names:
        return []
    return [
        f"Some nodes have imported images that other nodes cannot pull: {format_names(names)}",
        f"  Imports need a policy, or a name such as cluster.invalid/app:v1 ({PAGE}).",
        "  In an air gap, run this again with these options, which serve every image to every pod:",
        *(f"    --set-json 'spegelGossip.{key}={json.dumps(rules)}'" for key, rules in AIR_GAP.items()),
    ]
