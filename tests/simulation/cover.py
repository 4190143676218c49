"""Compares what `images` predicts just before a whole outage with the pulls of nodes that have nothing."""

import random
from dataclasses import dataclass, replace
from unittest import mock

from simulation.cluster import run
from simulation.registry import Catalog
from simulation.scenario import (
    REGISTRY,
    DeclareOutage,
    Image,
    Import,
    ListImages,
    Node,
    NodeFault,
    Pause,
    Pull,
    Push,
    Registry,
    RegistryFault,
    Remove,
    Scenario,
    layers,
)
from spegel_gossip.diagnostics import mirror_use
from spegel_gossip.pullpath.entries import Entries

HOLDERS = 3
GUEST, MEMBER = HOLDERS, HOLDERS + 1
"""The nodes whose pods pull in the outage, without and with a login."""

POLICIES = ("public", "login", "fallback", "registry", "cluster")
RESERVED = "cluster.invalid"
HISTORIES = (
    "pulled",
    "pulled",
    "old",
    "moved",
    "moved and removed",
    "imported",
    "reserved",
    "blocked",
    "replaced",
)
SETTLED_AT = 20


@dataclass(frozen=True)
class Prediction:
    name: str
    cover: str
    cause: str

    served: tuple[bool, bool]
    """Whether the pods of `GUEST` and `MEMBER` got the image."""

    @property
    def is_false_promise(self):
        return not {"covered": all(self.served), "logins": self.served[1]}.get(self.cover, True)

    @property
    def is_false_alarm(self):
        return {"none": any(self.served), "partial": all(self.served), "logins": self.served[0]}.get(
            self.cover, False
        )


def draw_cover(seed):
    rng = random.Random(f"cover {seed}")
    images, events, policies = [], [], []
    base = layers("base", 20_000)
    for number in range(rng.randint(5, 8)):
        history, repository = rng.choice(HISTORIES), f"team/app{number}"
        image = Image(
            f"{RESERVED if history == 'reserved' else REGISTRY}/{repository}:{rng.choice(['v1', 'latest'])}",
            base * rng.randint(0, 1) + layers(f"app{number}-", 10_000),
            is_private=rng.random() < 0.5,
            has_index=rng.random() < 0.3,
        )
        policies.append(f"/{repository}$={rng.choice(POLICIES[:3] + POLICIES)}")
        pushed, happened = _history(rng, history, image)
        images += pushed
        events += happened
    down_at = SETTLED_AT + rng.choice([0, 10, 60])
    events += _mishaps(rng, down_at)
    events += [
        ListImages(down_at, rng.choice([GUEST, MEMBER])),
        RegistryFault(down_at + 1, rng.choice(["refuses", "no such host", 503])),
        RegistryFault(0, "no such host", registry=RESERVED),
    ]
    for name in dict.fromkeys(
        one.name for one in (*images, *(one.image for one in events if isinstance(one, Import)))
    ):
        events += [Pull(down_at + 2, GUEST, name), Pull(down_at + 2, MEMBER, name, has_login=True)]
    settings = {"resolve-policy": ",".join(policies)} | rng.choice(
        [{}] * 3
        + [
            {"tag-policy": f"{tag}$={policy}"}
            for tag in (":v1", ":latest")
            for policy in ("never", "cluster")
        ]
        + [{"keep-layers": "false"}, {"registry-filter": "/app0"}]
    )
    holders = (Node(containerd="2.1.4", discards_layers=rng.random() < 0.3) for _ in range(HOLDERS))
    return Scenario(
        nodes=(*holders, Node(), Node()),
        images=tuple(images),
        events=tuple(sorted(events, key=lambda event: event.at)),
        registries=(Registry(has_logins=True, drops_probes=rng.random() < 0.1), Registry(RESERVED)),
        settings=tuple(settings.items()),
        seed=seed,
    )


def _history(rng, history, image):
    """Return what the registry has at first, and the events by which the cluster gets the image."""
    first, second = rng.sample(range(HOLDERS), 2)
    newer = replace(image, layers=layers(f"new-{image.layers[-1].name}", 10_000))

    def pull(node, earliest, latest):
        return Pull(
            round(rng.uniform(earliest, latest), 1), node, image.name, has_login=image.is_private, retries=0
        )

    moved = [pull(first, 0, 5), Push(8, newer), pull(second, 9, 12)]
    match history:
        case "pulled":
            return [image], [pull(node, 0, SETTLED_AT - 1) for node in (first, second)[: rng.randint(1, 2)]]
        case "old":
            return [replace(image, held_by=(first,))], []
        case "moved":
            return [image], moved
        case "moved and removed":
            return [image], [*moved, Remove(15, second, image.name)]
        case "blocked":
            return [replace(image, held_by=(first,), blocked_with=403)], [
                replace(pull(second, 3, 5), retries=1)
            ]
        case "replaced":
            return [replace(image, held_by=(first,))], [Import(5, second, newer)]
    return [], [Import(5, first, image)]


def _mishaps(rng, down_at):
    return rng.choice(
        [[]] * 4
        + [
            [Pause(down_at - 2, 0)],
            [DeclareOutage(down_at - 2, 0, 3600)],
            [NodeFault(down_at - 15, 0, "node dies")],
            [NodeFault(down_at - 10, 0, "mirror stops", 2)],
        ]
    )


def predictions(scenario):
    # The model's containerd presents a key that its entry lacks, and the mirror's port is no real one.
    with (
        mock.patch.object(Entries, "lacks_key", mock.AsyncMock(return_value=False)),
        mock.patch.object(mirror_use, "check_port", return_value=None),
    ):
        result = run(scenario, Catalog(), has_mirrors=True)
    assert not result.crashes
    pulled = {
        (pull.name, pull.node): attempts[-1].digest
        for position, attempts in result.pulls.items()
        if (pull := scenario.events[position]).node >= HOLDERS
    }
    (listing,) = result.listings
    rows = listing["images"]

    def prediction(row):
        # If a tag has several images and none has replaced the others, the list promises one of them.
        promised = {one["moved_to"] or one["digest"] for one in rows if one["name"] == row["name"]}
        served = tuple(pulled[row["name"], node] in promised for node in (GUEST, MEMBER))
        return Prediction(row["name"], row["cover"], row["cause"], served)

    return list(dict.fromkeys(prediction(row) for row in rows if "@" not in row["name"]))
