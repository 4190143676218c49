"""The directory by what it costs and how true it is: simulated members, one owner alone, real processes.

Where membership takes part it is stood in for: a death is heard of after `DETECTION` seconds, as
benchmarks/membership.py measures it, and everybody hears within three more.
"""

from __future__ import annotations

import gc
import random
import time
import tracemalloc
from dataclasses import dataclass

from benchmarks.directory_processes import measure_processes
from benchmarks.harness import Bench, median, quantile, run
from fakes.directories import SimDirectories
from fakes.settled import start_settled
from spegel_gossip.oci.digest import Digest
from spegel_gossip.ring.ring import OWNERS, Ring
from spegel_gossip.routing.directory.advertisement import Advertisement
from spegel_gossip.routing.directory.codec import encode
from spegel_gossip.routing.directory.engine import Directory
from spegel_gossip.routing.directory.hedged_lookup import LookupOutcome, view_of
from spegel_gossip.routing.directory.keys import PackedKey, pack_key
from spegel_gossip.routing.directory.membership import RingChange
from spegel_gossip.routing.directory.messages import (
    Advertise,
    AskedFor,
    OwnerQuestion,
    QuestionKey,
    ReceiptStatus,
    Record,
    RecordKind,
)

MAX_DATAGRAM = 1_100


def measure(bench: Bench) -> None:
    """Run the parts that are wanted."""
    if bench.wants("moves"):
        measure_moves(bench)
    if bench.wants("owner"):
        measure_owner(bench)
    if bench.wants("change"):
        measure_change(bench)
    if bench.wants("news"):
        measure_news(bench)
    if bench.wants("churn"):
        measure_churn(bench)
    if bench.wants("processes"):
        for size in (8,) if bench.is_short else (8, 30):
            measure_processes(bench, size)


# -- what a change of the ring moves, n = 1,000 -----------------------------------------------


def measure_moves(bench: Bench) -> None:
    """Records and bytes that holders tell after a join, a leave and a restart; some of them stand for all."""
    size, sample, held = (200, 20, 100) if bench.is_short else (1_000, 60, 200)
    rng = random.Random(bench.seed)
    zones = {f"node-{number}": "" for number in range(size)}
    before = Ring.of(zones)
    holders = {
        f"node-{number}": settled_holder(
            f"node-{number}", before, [key(number * held + own) for own in range(held)], rng
        )
        for number in range(sample)
    }
    joined = {f"join {number}": Ring.of({**zones, f"joiner-{number}": ""}) for number in range(5)}
    leavers = [f"node-{number}" for number in range(sample, sample + 5)]
    left = {f"leave {name}": Ring.of({other: "" for other in zones if other != name}) for name in leavers}
    total = sample * held * OWNERS
    for kind, rings in (("join", joined), ("leave", left)):
        moved = [moved_by(holders, before, ring, ()) for ring in rings.values()]
        ideal = total / (size + 1 if kind == "join" else size)
        bench.figure(f"{kind}, n={size}: records told over H*R/n", sum(one[0] for one in moved) / 5 / ideal)
        bench.figure(
            f"{kind}, n={size}: bytes told a record",
            sum(b for _, b in moved) / max(1, sum(r for r, _ in moved)),
        )
        if kind == "join":
            bench.at_most("a join's records over H*R/(n+1)", sum(one[0] for one in moved) / 5 / ideal, 1.2)
    again = [moved_by(holders, before, before, (name,)) for name in leavers]
    bench.figure(
        f"restart, n={size}: records told over H*R/n", sum(one[0] for one in again) / 5 / (total / size)
    )
    records, told = restarted(before, held, rng)
    bench.figure(f"restart, n={size}: what it tells itself, records of {held} keys", records)
    bench.figure(f"restart, n={size}: what it tells itself, bytes", told)


def restarted(ring: Ring, held: int, rng: random.Random) -> tuple[int, int]:
    """Records and bytes that a member tells, closings included, that comes back with all it had."""
    name = "node-0"
    holder = Advertisement(name, 2, max_datagram=MAX_DATAGRAM, rng=random.Random(rng.getrandbits(32)))
    for own in range(held):
        holder.put(key(own), 0.0, size=1)
    holder.ring_changed(RingChange(Ring(), ring), 0.0)
    return tell_all(name, holder, 0.0)


def settled_holder(name: str, ring: Ring, keys: list[PackedKey], rng: random.Random) -> Advertisement:
    """A holder that has told everybody everything."""
    holder = Advertisement(name, 1, max_datagram=MAX_DATAGRAM, rng=random.Random(rng.getrandbits(32)))
    holder.ring_changed(RingChange(Ring(), ring), 0.0)
    for one in keys:
        holder.put(one, 0.0, size=1)
    tell_all(name, holder, 0.0)
    return holder


def tell_all(name: str, holder: Advertisement, now: float) -> tuple[int, int]:
    """Let a holder tell until it has nothing more to say; return records and bytes that left the node."""
    records = told = 0
    while (at := holder.next_timer_at()) is not None:
        now = max(now, at)
        for telling in holder.handle_timer(now):
            if telling.owner != name:
                records += len(telling.message.records)
                told += len(encode(telling.message))
            holder.acknowledged(telling.owner, telling.message.id, ReceiptStatus.OK, now)
    return records, told


def moved_by(
    holders: dict[str, Advertisement], before: Ring, after: Ring, renewed: tuple[str, ...]
) -> tuple[int, int]:
    """What a change makes these holders tell; afterwards they are as before."""
    records = told = 0
    for name, holder in holders.items():
        holder.ring_changed(RingChange(before, after), 1_000.0)
        holder.renewed(renewed, 1_000.0)
        some, size = tell_all(name, holder, 1_000.0)
        records, told = records + some, told + size
        holder.ring_changed(RingChange(after, before), 2_000.0)
        tell_all(name, holder, 2_000.0)
    return records, told


# -- one owner alone ----------------------------------------------------------------------------


def measure_owner(bench: Bench) -> None:
    """Memory for a share of 1,000 nodes with 10,000 blobs each, and questions answered a second.

    Of 30,000 records, as many keys as there are blobs in the cluster over its members: all nodes with
    the same blobs, all with others, and what lies between.
    """
    size, share = (100, 3_000) if bench.is_short else (1_000, 30_000)
    for keys, what in (
        (size, "each key held by few"),
        (share // size, "all hold the same"),
        (share, "none shared"),
    ):
        engine, held = owner_of(bench, size, share, keys)
        count = sum(engine.counts().records.values())
        bench.figure(f"owner, {size} holders, {what}: records", count)
        bench.figure(f"owner, {size} holders, {what}: memory, MiB", held / 2**20)
        bench.figure(f"owner, {size} holders, {what}: bytes a record", held / max(1, count))
        if keys == size:
            measure_answers(bench, engine, keys)
    measure_holder(bench, size)


def owner_of(bench: Bench, size: int, share: int, keys: int) -> tuple[Directory, int]:
    """An owner that was told `share` records of `size` holders about so many keys, and its bytes for them."""
    rng = random.Random(bench.seed)
    engine = Directory("owner", 1, "", max_datagram=MAX_DATAGRAM, rng=rng)
    engine.start(0.0)
    names = [f"holder-{number}" for number in range(size)]
    for name in names:
        engine.member_alive(name, 1, "", 0.0)
    # As it arrives: packed, and unpacked into objects that the engine keeps.
    told = [encode(one) for one in told_by_all(size, share, keys)]
    gc.collect()
    tracemalloc.start()
    for name, message in zip(names, told, strict=True):
        engine.receive(message, name, 0.0, 0)
    held, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return engine, held


def told_by_all(size: int, share: int, keys: int) -> list[Advertise]:
    """What each holder tells: its part of the records, of keys that go round among all."""
    each = share // size
    return [
        Advertise(
            number,
            1,
            0,
            tuple(
                Record(key((number * each + own) % keys), RecordKind.COMPLETE, own + 1, 1_000)
                for own in range(each)
            ),
        )
        for number in range(size)
    ]


def measure_answers(bench: Bench, engine: Directory, keys: int) -> None:
    """Questions that one owner answers a second."""
    rng = random.Random(bench.seed)
    questions = [
        encode(
            OwnerQuestion(
                number, AskedFor.READ, (QuestionKey(key(rng.randrange(keys)), view_of(("owner",))),)
            )
        )
        for number in range(5_000)
    ]
    started_at = time.process_time()
    for question in questions:
        engine.receive(question, "holder-1", 0.0, 0)
    seconds = time.process_time() - started_at
    bench.figure("lookups answered a second of processor time", len(questions) / seconds)


def measure_holder(bench: Bench, size: int) -> None:
    """Memory of a holder for what it tells: 10,000 keys, and a pair with each member."""
    ring = Ring.of({f"node-{number}": "" for number in range(size)})
    keys = [key(number) for number in range(1_000 if bench.is_short else 10_000)]
    gc.collect()
    tracemalloc.start()
    holder = settled_holder("node-0", ring, keys, random.Random(bench.seed))
    held, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    bench.figure(f"holder, {len(holder.records)} keys told to {size} members: memory, MiB", held / 2**20)


def measure_change(bench: Bench) -> None:
    """The longest time for which a change of the ring keeps the loop, at 2,000 keys held and 6,000 owned."""
    zones = {f"node-{number}": "" for number in range(1_000)}
    engine = Directory("node-0", 1, "", max_datagram=MAX_DATAGRAM, rng=random.Random(bench.seed))
    engine.start(0.0)
    for name in zones:
        engine.member_alive(name, 1, "", 0.0)
    engine.change_ring(Ring.of(zones), 1.0)
    for number in range(2_000):
        engine.put(key(number), 1.0, size=1)
    records = tuple(Record(key(10_000 + number), RecordKind.COMPLETE, number + 1) for number in range(4_000))
    for number, name in enumerate(("node-1", "node-2")):
        half = records[number * 2_000 : (number + 1) * 2_000]
        engine.receive(encode(Advertise(number, 1, 0, half)), name, 1.0, 0)
    joined = engine.ring.changed_to({**zones, "joiner": ""})
    engine.member_alive("joiner", 1, "", 2.0)
    slices = []
    change = engine.change_to(joined)
    more = True
    while more:
        started_at = time.process_time()
        more = change.compare_batch()
        slices.append(time.process_time() - started_at)
    started_at = time.process_time()
    engine.apply(change, 3.0)
    bench.figure("ring change, longest slice, ms", max(slices) * 1e3)
    bench.figure("ring change, applied at once, ms", (time.process_time() - started_at) * 1e3)
    bench.at_most(
        "ring change, held the loop for, ms", max(*slices, time.process_time() - started_at) * 1e3, 20.0
    )


DETECTION = 8.0
KEYS_EACH = 3
COPIES = 3
"""Keys of the churned cluster for each member, and members that hold each."""

LOOKUP_INTERVAL = 0.25
LOOKUPS_AT_ONCE = 25


def key(number: int) -> PackedKey:
    """One of any number of keys."""
    return pack_key(Digest.of(str(number).encode()))


def measure_news(bench: Bench) -> None:
    """From a commit until all owners name the holder, so that every node finds it."""
    cluster = grown(bench, 20 if bench.is_short else 60)
    taken = []
    for number in range(50):
        name = f"node-{number % len(cluster.members)}"
        one = key(1_000_000 + number)
        owners = cluster.members[name].engine.owners(one)
        cluster.put(name, one)
        started_at = cluster.now
        while not all(name in cluster.holders_named(owner, one) for owner in owners):
            cluster.run_for(0.002)
        taken.append(cluster.now - started_at)
    bench.figure("commit to found by every node, p50 ms", median(taken) * 1e3)
    bench.figure("commit to found by every node, p99 ms", quantile(taken, 0.99) * 1e3)


def measure_churn(bench: Bench) -> None:
    """Wrong lookups while one member in a hundred is replaced each minute."""
    size, minutes = (60, 5) if bench.is_short else (1_000, 2)
    names = [f"node-{number}" for number in range(size)]
    keys = [key(number) for number in range(size * KEYS_EACH)]
    held: dict[str, list[PackedKey]] = {name: [] for name in names}
    for number, one in enumerate(keys):
        for copy in range(COPIES):
            held[names[(number + copy * 7) % size]].append(one)
    cluster = SimDirectories(seed=bench.seed, max_delay=0.002)
    bench.progress(f"{size} simulated members")
    start_settled(cluster, dict.fromkeys(names, ""), held)
    # Their objects are there to stay: looking through them again and again would take most of the time.
    gc.collect()
    gc.freeze()
    cluster.run_for(60.0)
    cluster.detection = DETECTION
    bench.progress(f"churn for {minutes} minutes")
    wrong = churn(cluster, held, keys, minutes * 60.0, random.Random(bench.seed))
    gc.unfreeze()
    bench.figure(f"1 % churn a minute, n={size}: replaced", wrong.replaced)
    bench.figure(f"1 % churn a minute, n={size}: lookups", wrong.asked)
    bench.figure(
        f"1 % churn a minute, n={size}: missing what a member holds, %", wrong.percent(wrong.missing)
    )
    bench.figure(f"1 % churn a minute, n={size}: naming a dead member, %", wrong.percent(wrong.dead))
    bench.figure(f"1 % churn a minute, n={size}: naming the dead only, %", wrong.percent(wrong.useless))


@dataclass
class Wrong:
    """Lookups, and how many were wrong."""

    replaced: int = 0
    asked: int = 0
    missing: int = 0
    dead: int = 0
    useless: int = 0

    def percent(self, count: int) -> float:
        """A count among the lookups."""
        return 100.0 * count / max(1, self.asked)


def churn(
    cluster: SimDirectories,
    held: dict[str, list[PackedKey]],
    keys: list[PackedKey],
    seconds: float,
    rng: random.Random,
) -> Wrong:
    """Stop a member at a time, and start it again with all it had when the next one goes."""
    every = 6_000.0 / len(held)
    names = list(held)
    wrong = Wrong()
    next_at, down = cluster.now, ""
    end = cluster.now + seconds
    while cluster.now < end:
        if cluster.now >= next_at:
            if down:
                cluster.start(down)
                for one in held[down]:
                    cluster.put(down, one)
            down = rng.choice([name for name in names if name != down])
            cluster.stop(down)
            wrong.replaced += 1
            next_at += every
        cluster.run_for(LOOKUP_INTERVAL)
        for _ in range(LOOKUPS_AT_ONCE):
            asker, one = rng.choice(names), rng.choice(keys)
            if asker == down or one in cluster.members[asker].held:
                continue
            wrong.asked += 1
            wrong.missing += cluster.look_up(asker, one) is not LookupOutcome.FOUND
            named = cluster.names_found(asker, one)
            wrong.dead += bool(named - cluster.members.keys())
            wrong.useless += bool(named) and not named & cluster.members.keys()
    return wrong


def grown(bench: Bench, size: int) -> SimDirectories:
    """A cluster at rest."""
    bench.progress(f"{size} simulated members")
    cluster = SimDirectories(seed=bench.seed, max_delay=0.002)
    for number in range(size):
        cluster.start(f"node-{number}")
    cluster.run_for(60.0)
    return cluster


if __name__ == "__main__":
    run("directory", __doc__ or "", measure)
