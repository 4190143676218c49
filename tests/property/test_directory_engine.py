"""The directory engine's invariants hold for arbitrary calls and messages."""

import random
from collections.abc import Callable

import pytest

from spegel_gossip.errors import DecodeError
from spegel_gossip.interfaces.keys import PackedKey, pack_key
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import TagName
from spegel_gossip.routing.directory.codec import MAX_MESSAGE_BYTES, encode
from spegel_gossip.routing.directory.engine import Directory
from spegel_gossip.routing.directory.messages import (
    Advertise,
    EndOfSync,
    KeyResult,
    LookupKey,
    LookupPurpose,
    LookupRequest,
    LookupResponse,
    Message,
    Outgoing,
    Receipt,
    Record,
    Resync,
    Summary,
)

MAX_DATAGRAM = 1_000
NAMES = [f"node-{number}" for number in range(6)]
KEYS = [
    *(pack_key(Digest.of(bytes([number]))) for number in range(12)),
    *(pack_key(TagName("docker.io", "x" * 200, f"tag{number}")) for number in range(12)),
]


class Fuzzer:
    """Applies random valid and invalid operations to an engine, and checks its invariants after each."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.now = 0.0
        self.engine = Directory("me", 5, "a", max_datagram=MAX_DATAGRAM, rng=random.Random(seed))
        self.engine.start(0.0)
        self.in_flight: list[Outgoing] = []
        self.trace: list[object] = []

    def run(self, steps: int) -> None:
        acts: list[Callable[[], None]] = [
            self.live, self.die, self.put, self.withdraw, self.hear, self.hear_noise, self.note,
            self.acknowledge, self.fail, self.wait, self.boot,
        ]  # fmt: skip
        weights = [6, 3, 8, 4, 8, 4, 3, 8, 2, 10, 0.2]
        for _ in range(steps):
            self.rng.choices(acts, weights)[0]()
            self.check()

    def check(self) -> None:
        engine = self.engine
        change_at = engine.ring_change_at()
        if change_at is not None and change_at <= self.now:
            engine.change_ring(engine.ring.changed_to(engine.members), self.now)
        engine.handle_timer(self.now)
        timer_at = engine.next_timer_at()
        assert timer_at is None or timer_at > self.now, "the driver would spin"
        for message in engine.messages_to_send():
            assert len(message.body) <= (MAX_MESSAGE_BYTES if message.by_stream else MAX_DATAGRAM)
            assert message.to != "me"
            self.in_flight.append(message)
            self.trace.append(message)
        for name, note in engine.notes_to_set():
            assert len(note) in {0, 16}
            self.trace.append((name, note))
        engine.responses_received()
        assert all(count >= 0 for count in engine.counts().records.values())

    def name(self) -> str:
        return self.rng.choice(NAMES)

    def key(self) -> PackedKey:
        return self.rng.choice(KEYS)

    def live(self) -> None:
        self.engine.member_alive(self.name(), self.rng.randrange(1, 4), self.rng.choice("ab"), self.now)

    def die(self) -> None:
        self.engine.member_gone(self.name(), self.now)

    def put(self) -> None:
        self.engine.put(
            self.key(), self.now, size=self.rng.randrange(9), digest=self.rng.choice([None, KEYS[0]])
        )

    def withdraw(self) -> None:
        self.engine.withdraw(self.key(), self.now)

    def boot(self) -> None:
        self.engine.boot_raised(self.rng.randrange(5, 50), self.now)

    def note(self) -> None:
        note = self.rng.randbytes(self.rng.choice((0, 3, 16, 24)))
        self.engine.receive_note(self.name(), note)

    def wait(self) -> None:
        timer_at = self.engine.next_timer_at()
        if timer_at is not None and self.rng.random() < 0.7:
            self.now = max(self.now, timer_at)
        else:
            self.now += self.rng.choice((0.001, 0.5, 5.0, 3_600.0))

    def acknowledge(self) -> None:
        if self.in_flight:
            message = self.in_flight.pop(self.rng.randrange(len(self.in_flight)))
            status = self.rng.choice((0, 0, 1, 9))
            self.receive(encode(Receipt(message.id, status)), message.to)

    def fail(self) -> None:
        if self.in_flight:
            message = self.in_flight.pop()
            self.engine.failed(message.to, message.id, self.now)

    def hear(self) -> None:
        self.receive(encode(self.message()), self.name())

    def hear_noise(self) -> None:
        raw = bytearray(encode(self.message()))
        for _ in range(self.rng.randrange(1, 4)):
            raw[self.rng.randrange(len(raw))] = self.rng.randrange(256)
        self.receive(bytes(raw[: self.rng.randrange(len(raw) + 1)]), self.name())

    def receive(self, data: bytes, sender: str) -> None:
        try:
            reply = self.engine.receive(data, sender, self.now)
        except DecodeError:
            return
        assert reply is None or len(reply) <= MAX_DATAGRAM
        self.trace.append(reply)

    def message(self) -> Message:
        rng = self.rng
        number = rng.getrandbits(20)
        records = tuple(
            Record(self.key(), rng.choice((0, 1, 1, 2, 9)), rng.randrange(30), 7, rng.choice([None, KEYS[1]]))
            for _ in range(rng.randrange(4))
        )
        end_of_sync = EndOfSync.of(
            rng.choice((0, self.engine.ring.epoch)), Summary(rng.randrange(3), 0), rng.randrange(40)
        )
        purpose = rng.choice(list(LookupPurpose))
        asked = tuple(LookupKey(self.key(), number) for _ in range(rng.randrange(24)))
        messages: list[Message] = [
            Advertise(number, rng.randrange(1, 5), rng.randrange(3), records, end_of_sync),
            Resync(number, rng.choice((5, 4))),
            LookupRequest(number, purpose, asked),
            LookupResponse(number, 0, (KeyResult(is_young=True, has_same_view=True),)),
        ]
        return rng.choice(messages)


@pytest.mark.parametrize("seed", range(12))
def test_the_engine_keeps_its_invariants(seed: int) -> None:
    Fuzzer(seed).run(400)


def test_the_same_seed_and_calls_give_the_same_outputs() -> None:
    first, second = Fuzzer(99), Fuzzer(99)
    first.run(300)
    second.run(300)
    assert first.trace == second.trace
