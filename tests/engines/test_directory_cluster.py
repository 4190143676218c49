"""Clusters of directory engines converge over a lossy network."""

import random

import pytest

from fakes.directories import SimDirectories
from spegel_gossip.interfaces.keys import PackedKey, pack_key, token_of
from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.directory.codec import encode
from spegel_gossip.routing.directory.hedged_lookup import LookupOutcome
from spegel_gossip.routing.directory.messages import Advertise, Record, RecordKind

SETTLED = 120.0
"""Seconds after the last change by which all records are delivered and all grace periods have ended."""


def key(number: int) -> PackedKey:
    return pack_key(Digest.of(str(number).encode()))


def assert_owners_agree(cluster: SimDirectories, keys: list[PackedKey]) -> None:
    for one in keys:
        really = cluster.live_holders(one)
        views = {member.engine.owners(one) for member in cluster.members.values()}
        assert len(views) == 1
        for owner in views.pop():
            assert cluster.holders(owner, one) == really, (owner, one.hex()[:12])
            assert not cluster.query(owner, one).is_young


def disturb(cluster: SimDirectories, rng: random.Random, keys: list[PackedKey], started: list[str]) -> None:
    match rng.randrange(8):
        case 0 if len(cluster.members) > 2:
            cluster.stop(rng.choice(sorted(cluster.members)))
        case 1:
            started.append(f"node-{len(started)}")
            cluster.start(started[-1], zone=rng.choice(("a", "b", "c")))
        case 2:
            name = rng.choice(started)
            if name in cluster.members:
                cluster.stop(name)
            for one in rng.sample(keys, 5):
                cluster.start(name) if name not in cluster.members else None
                cluster.put(name, one)
        case 3 | 4:
            cluster.withdraw(rng.choice(sorted(cluster.members)), rng.choice(keys))
        case _:
            cluster.put(rng.choice(sorted(cluster.members)), rng.choice(keys))


@pytest.mark.parametrize("seed", range(12))
def test_owners_converge_on_exactly_the_live_holders(seed: int) -> None:
    rng = random.Random(seed)
    cluster = SimDirectories(seed=seed, loss=0.2)
    keys = [key(number) for number in range(30)]
    started = [f"node-{number}" for number in range(6)]
    for name in started:
        cluster.start(name, zone=rng.choice(("a", "b", "c")))
    for _ in range(60):
        disturb(cluster, rng, keys, started)
        cluster.run_for(rng.choice((0.0, 0.01, 0.5, 3.0)))
    cluster.run_for(SETTLED)
    assert_owners_agree(cluster, keys)


def test_an_idle_cluster_sends_nothing() -> None:
    cluster = SimDirectories(seed=1)
    for number in range(8):
        cluster.start(f"node-{number}")
    for number in range(200):
        cluster.put(f"node-{number % 8}", key(number))
    cluster.run_for(SETTLED)
    packets = cluster.packets
    cluster.run_for(600.0)
    assert cluster.packets == packets


def test_the_same_seed_gives_the_same_run() -> None:
    def run() -> list[object]:
        rng = random.Random(5)
        cluster = SimDirectories(seed=5, loss=0.3)
        started = [f"node-{number}" for number in range(5)]
        for name in started:
            cluster.start(name)
        for _ in range(30):
            disturb(cluster, rng, [key(number) for number in range(10)], started)
            cluster.run_for(0.5)
        notes = {name: dict(member.notes) for name, member in cluster.members.items()}
        return [cluster.packets, cluster.records_sent, notes]

    assert run() == run()


def grown(size: int, *, seed: int, keys: int = 0) -> SimDirectories:
    """Return a converged cluster in which each member holds `keys` distinct keys."""
    cluster = SimDirectories(seed=seed)
    for number in range(size):
        cluster.start(f"node-{number}")
        for own in range(keys):
            cluster.put(f"node-{number}", key(number * keys + own))
    cluster.run_for(SETTLED)
    return cluster


@pytest.mark.parametrize("seed", range(3))
def test_a_join_moves_only_what_the_joiner_owns_now(seed: int) -> None:
    cluster = grown(24, seed=seed, keys=20)
    told, packets = cluster.records_sent, cluster.packets
    cluster.start("joiner")
    cluster.run_for(SETTLED)
    held = 24 * 20
    # Each key has three owners, so the new member owns about 3/25 of the keys.
    owned = sum("joiner" in cluster.members["node-0"].engine.owners(key(number)) for number in range(held))
    assert cluster.records_sent - told == owned
    assert owned < 1.5 * held * 3 / 25
    # One batch from each member to the joiner, one closing from it to each, all acknowledged.
    assert cluster.packets - packets <= 4 * 24


@pytest.mark.parametrize("seed", range(3))
def test_a_death_moves_only_what_the_dead_owned(seed: int) -> None:
    cluster = grown(24, seed=seed, keys=20)
    alive = [key(number) for number in range(23 * 20)]
    owned = sum("node-23" in cluster.members["node-0"].engine.owners(one) for one in alive)
    own_shares = sum(
        "node-23" in cluster.members["node-0"].engine.owners(key(number * 20 + own))
        and f"node-{number}"
        in cluster.members["node-0"]
        .engine.ring.changed_to({f"node-{other}": "" for other in range(23)})
        .preference_list(token_of(key(number * 20 + own)))
        and f"node-{number}" not in cluster.members["node-0"].engine.owners(key(number * 20 + own))
        for number in range(23)
        for own in range(20)
    )
    told = cluster.records_sent
    cluster.stop("node-23")
    cluster.run_for(SETTLED)
    # One new owner for each key; where that is the holder itself, no packet carries it.
    assert cluster.records_sent - told == owned - own_shares
    assert_owners_agree(cluster, alive)


def test_a_suspicion_moves_nothing() -> None:
    cluster = grown(8, seed=3, keys=10)
    packets = cluster.packets
    for name, member in cluster.members.items():
        for other, about in cluster.members.items():
            if name != other:  # the driver reports suspicion and refutation as "alive"
                member.engine.member_alive(other, about.boot, about.zone, cluster.now)
    cluster.run_for(SETTLED)
    assert cluster.packets == packets


@pytest.mark.parametrize("seed", range(4))
def test_a_healed_partition_converges_within_a_minute(seed: int) -> None:
    cluster = grown(12, seed=seed, keys=5)
    left = {f"node-{number}" for number in range(6)}
    cluster.cut = lambda source, target: (source in left) != (target in left)
    for name, member in cluster.members.items():
        for other in sorted(cluster.members):
            if (name in left) != (other in left):
                cluster.mark_dead(name, other)
        cluster.put(name, key(1_000))
        assert member.engine.members.keys() == (left if name in left else cluster.members.keys() - left)
    cluster.run_for(600.0)
    for number in range(12):
        cluster.put(f"node-{number}", key(2_000 + number))
    cluster.run_for(10.0)
    cluster.cut = lambda source, target: False
    cluster.introduce_all()
    cluster.run_for(60.0)
    assert_owners_agree(cluster, [key(number) for number in [*range(60), 1_000, *range(2_000, 2_012)]])


@pytest.mark.parametrize("seed", range(4))
def test_an_established_key_never_gets_a_false_miss(seed: int) -> None:
    rng = random.Random(seed)
    cluster = SimDirectories(seed=seed, loss=0.05)
    stable = [f"stable-{number}" for number in range(5)]
    for name in stable:
        cluster.start(name)
    held = [key(number) for number in range(20)]
    for number, one in enumerate(held):
        cluster.put(stable[number % 5], one)
    cluster.run_for(60.0)
    churned = [f"churned-{number}" for number in range(5)]
    wrong = 0
    for _ in range(100):
        name = rng.choice(churned)
        if name in cluster.members:
            cluster.stop(name)
        else:
            cluster.start(name)
        cluster.run_for(rng.uniform(0.5, 4.0))
        for number, one in enumerate(held):
            # Query from another member, because owners omit the requester from the holders.
            asker = stable[(number + rng.randrange(1, 5)) % 5]
            wrong += cluster.look_up(asker, one) is LookupOutcome.NOT_FOUND
    # A false miss is possible if all three owners have just joined, which these seeds avoid.
    assert wrong == 0


def test_a_forged_withdrawal_is_detected_and_repaired() -> None:
    cluster = grown(5, seed=1, keys=4)
    owner = next(name for name in cluster.members["node-0"].engine.owners(key(0)) if name != "node-0")
    boot = cluster.members["node-0"].boot
    forged = Advertise(1, boot, 0, (Record(key(0), RecordKind.WITHDRAWN, 1_000),))
    cluster.members[owner].engine.receive(encode(forged), "node-0", cluster.now)
    assert cluster.holders(owner, key(0)) == set()
    cluster.run_for(600.0)
    assert cluster.holders(owner, key(0)) == {"node-0"}


@pytest.mark.parametrize("seed", range(3))
def test_soon_after_a_join_no_owner_is_young(seed: int) -> None:
    cluster = grown(10, seed=seed, keys=3)
    cluster.start("joiner")
    # Gossip takes 3 s, the ring change up to 1 s, and advertising 2 s.
    cluster.run_for(7.0)
    young = [
        (name, number)
        for name, member in cluster.members.items()
        for number in range(30)
        if name in member.engine.owners(key(number)) and cluster.query(name, key(number)).is_young
    ]
    assert young == []
