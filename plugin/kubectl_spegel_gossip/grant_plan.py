"""Chooses the nodes on which `cover` earns its grants, so that few nodes are asked, each only once."""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass

from kubectl_spegel_gossip.kubectl import Json
from kubectl_spegel_gossip.pull_secrets import Login, repository_of
from kubectl_spegel_gossip.workloads import Keyring, Need


@dataclass(frozen=True)
class GrantStep:
    need: Need

    image: str
    """The repository, with the digest that the need's name would mean in an outage."""

    logins: tuple[Login, ...]

    nodes: list[str]
    """The nodes that have the image, best first."""


def plan_grants(rows: Mapping[Need, Json], keyrings: Mapping[Need, Keyring]) -> list[GrantStep]:
    """Return a step for each need in `rows`, which has the need's row of `images`.

    A node on which a pod has pulled the image comes before other holders, which may have only a copy. Of
    those nodes, the one that can take the most steps comes first.
    """
    grants: dict[Need, tuple[str, tuple[Login, ...]]] = {}
    pulled_on: dict[tuple[str, tuple[Login, ...]], set[str]] = {}
    for need, row in rows.items():
        digest = need.image.partition("@")[2] or row["moved_to"] or row["digest"]
        grant = grants[need] = f"{repository_of(need.image)}@{digest}", keyrings[need].logins
        pulled_on.setdefault(grant, set()).update(node for node, held in need.nodes if held == digest)
    counts = Counter(node for nodes in pulled_on.values() for node in nodes)
    best = {grant: sorted(on, key=lambda node: (-counts[node], node)) for grant, on in pulled_on.items()}
    steps = [
        GrantStep(need, *grant, list(dict.fromkeys([*best[grant], *rows[need]["holders"]])))
        for need, grant in grants.items()
    ]
    return sorted(steps, key=lambda step: step.nodes[:1])
