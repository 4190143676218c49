"""The node configurations, image releases and faults that a seed selects. No I/O."""

from dataclasses import dataclass
from enum import StrEnum

from lab import images
from lab.containerd import OLDEST
from lab.images import MIB, Artifact

REGISTRY = "registry"

FIRST_FAULT_AT = 3.0
SHORTEST_FAULT, LONGEST_FAULT = 2.0, 12.0
MIN_HEALTHY_NODES = 2
RELEASE_INTERVAL = 5.0

MAX_OUTAGE_SHARE = 0.12
"""Share of a run for which a node or the registry may have faults that excuse a failed pull."""


class Kind(StrEnum):
    LEAVE = "stops its mirror"
    DIE = "loses its mirror"
    FREEZE = "has a frozen mirror"
    DESCRIPTORS = "runs out of file descriptors"
    THREADS = "runs out of threads"
    LOG = "has a blocked log"
    DISK = "has a hung state disk"
    CUT = "loses its network"
    CONTAINERD = "loses its containerd"
    REGISTRY = "is down"
    SLOW = "is slow"
    FLAP = "flaps"
    LIMIT = "limits its rate"


REGISTRY_KINDS = (Kind.REGISTRY, Kind.SLOW, Kind.FLAP, Kind.LIMIT)

OUTAGES = frozenset({Kind.CUT, Kind.CONTAINERD, Kind.REGISTRY, Kind.FLAP, Kind.LIMIT})
"""Faults that also fail a pull without a mirror."""


@dataclass
class Fault:
    subject: str
    kind: Kind
    began_at: float
    ended_at: float


@dataclass(frozen=True)
class Release:
    """A push that creates or moves a repository's tag, or the deletion of the tag if `image` is None."""

    began_at: float
    repository: str
    image: Artifact | None


@dataclass(frozen=True)
class NodeSetup:
    containerd: str
    is_local_pull: bool
    range_bytes: int
    downloads: int
    discards_layers: bool
    megabits: int

    def containerd_config(self):
        downloads = f"max_concurrent_downloads = {self.downloads}\n"
        discard = f"discard_unpacked_layers = {str(self.discards_layers).lower()}\n"
        if _is_version_1(self.containerd):
            cri = 'plugins."io.containerd.grpc.v1.cri"'
            return f"[{cri}]\n{downloads}[{cri}.containerd]\n{discard}"
        downloads += f"concurrent_layer_fetch_buffer = {self.range_bytes}\n"
        if self.is_local_pull:
            return (
                f'[plugins."io.containerd.cri.v1.images"]\nuse_local_image_pull = true\n{downloads}{discard}'
            )
        return f'[plugins."io.containerd.transfer.v1.local"]\n{downloads}'


def _is_version_1(version):
    return version == OLDEST or version.startswith("1.")


def draw_setup(rng, versions):
    version = rng.choice(versions)
    is_local_pull = _is_version_1(version) or rng.random() < 0.4
    return NodeSetup(
        containerd=version,
        is_local_pull=is_local_pull,
        range_bytes=0 if _is_version_1(version) else rng.choice([0, MIB, 2 * MIB]),
        downloads=rng.choice([1, 3, 3, 8]),
        discards_layers=is_local_pull and rng.random() < 0.4,
        megabits=rng.choice([20, 100, 400, 400]),
    )


def draw_releases(rng, seconds):
    """Return the releases in order. About half of the images share a base layer."""
    base = images.layer(rng, 2 * MIB)
    releases, tagged = [], []
    for number in range(int(seconds / RELEASE_INTERVAL)):
        at, choice = number * RELEASE_INTERVAL, rng.random()
        if len(tagged) > 2 and choice < 0.1:
            releases.append(Release(at, tagged.pop(-2), None))
            continue
        if not tagged or choice > 0.5:
            tagged.append(f"{rng.choice(['public', 'private'])}/app{number}")
        layers = [images.layer(rng, rng.randrange(MIB // 4, 5 * MIB)) for _ in range(rng.randint(1, 5))]
        image = images.image_of([base] * rng.randrange(2) + layers, str(number), "amd64")
        releases.append(Release(at, tagged[-1], image))
    return releases


def draw_faults(rng, nodes, seconds):
    """Return faults that end within `seconds`, in order."""
    healthy_at = dict.fromkeys([*nodes, REGISTRY], 0.0)
    outage_budget = dict.fromkeys(healthy_at, MAX_OUTAGE_SHARE * seconds)
    node_kinds = [kind for kind in Kind if kind not in REGISTRY_KINDS]
    faults, now = [], FIRST_FAULT_AT
    while now < seconds - SHORTEST_FAULT:
        healthy = [one for one, at in healthy_at.items() if at <= now]
        subject = rng.choice(healthy + [REGISTRY] * (REGISTRY in healthy))  # twice as likely as a node
        kind = rng.choice(REGISTRY_KINDS if subject == REGISTRY else node_kinds)
        length = min(rng.uniform(SHORTEST_FAULT, LONGEST_FAULT), seconds - now)
        if kind in OUTAGES:
            length = min(length, outage_budget[subject])
        if length >= SHORTEST_FAULT and len({*healthy} - {REGISTRY, subject}) >= MIN_HEALTHY_NODES:
            faults.append(Fault(subject, kind, now, now + length))
            healthy_at[subject] = now + length
            outage_budget[subject] -= length if kind in OUTAGES else 0
        now += rng.uniform(1.0, 6.0)
    return faults
