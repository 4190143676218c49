import pytest

from spegel_gossip.net.wire.credentials import Credentials
from spegel_gossip.net.wire.datagrams import MAX_DATAGRAM, DatagramKind, Envelope, EnvelopeError
from spegel_gossip.net.wire.keyring import Keyring

OLD, NEW = bytes(range(32)), bytes(range(32, 64))


def envelope(name: str, *keys: bytes, cluster: str = "test") -> Envelope:
    return Envelope(Credentials(name, 7, cluster, Keyring(keys) if keys else None))


def reason(receiver: Envelope, data: bytes) -> str:
    with pytest.raises(EnvelopeError) as caught:
        receiver.open_untrusted(data)
    return caught.value.reason


@pytest.mark.parametrize("keys", [(), (OLD,)])
def test_a_round_trip_keeps_everything(keys: tuple[bytes, ...]) -> None:
    data = envelope("a", *keys).seal(DatagramKind.DIRECTORY, b"body", target="b")

    opened = envelope("b", *keys).open_untrusted(data)

    assert (opened.name, opened.boot, opened.kind, opened.body) == ("a", 7, DatagramKind.DIRECTORY, b"body")


@pytest.mark.parametrize("name", ["a", "n" * 253, "ü" * 126])
@pytest.mark.parametrize("keys", [(), (OLD,)])
def test_the_largest_body_fits_exactly(name: str, keys: tuple[bytes, ...]) -> None:
    sender = envelope(name, *keys)

    data = sender.seal(DatagramKind.GOSSIP, bytes(sender.max_body), target="b")

    assert len(data) == MAX_DATAGRAM - (0 if keys else 16)
    assert len(envelope("b", *keys).open_untrusted(data).body) == sender.max_body
    with pytest.raises(ValueError, match="exceeds the limit"):
        sender.seal(DatagramKind.GOSSIP, bytes(sender.max_body + 1), target="b")


def test_sealed_bytes_do_not_show_the_body() -> None:
    assert b"secret" not in envelope("a", OLD).seal(DatagramKind.GOSSIP, b"secret", target="b")


def test_the_second_key_decrypts() -> None:
    data = envelope("a", OLD).seal(DatagramKind.GOSSIP, b"x", target="b")

    assert envelope("b", NEW, OLD).open_untrusted(data).body == b"x"


def test_an_unknown_key_does_not_decrypt() -> None:
    assert reason(envelope("b", NEW), envelope("a", OLD).seal(DatagramKind.GOSSIP, b"x", target="b")) == "key"


def test_a_keyring_may_be_replaced_while_running() -> None:
    sender, receiver = (
        Credentials("a", 1, "test", Keyring((OLD,))),
        Credentials("b", 1, "test", Keyring((OLD,))),
    )
    a, b = Envelope(sender), Envelope(receiver)
    b.open_untrusted(a.seal(DatagramKind.GOSSIP, b"x", target="b"))

    sender.keyring = receiver.keyring = Keyring((NEW,))

    assert b.open_untrusted(a.seal(DatagramKind.GOSSIP, b"y", target="b")).body == b"y"
    assert reason(b, envelope("a", OLD).seal(DatagramKind.GOSSIP, b"x", target="b")) == "key"


def test_datagrams_from_another_cluster_are_dropped() -> None:
    # The cluster key is the same, but the key derivation includes the cluster name.
    sealed = envelope("a", OLD, cluster="blue").seal(DatagramKind.GOSSIP, b"x", target="b")
    clear = envelope("a", cluster="blue").seal(DatagramKind.GOSSIP, b"x", target="b")

    assert reason(envelope("b", OLD, cluster="green"), sealed) == "key"
    assert reason(envelope("b", cluster="green"), clear) == "cluster"


def test_a_datagram_for_another_member_is_dropped() -> None:
    data = envelope("a", OLD).seal(DatagramKind.GOSSIP, b"x", target="c")

    assert reason(envelope("b", OLD), data) == "target"


def test_only_gossip_may_omit_the_recipient() -> None:
    a, b = envelope("a", OLD), envelope("b", OLD)

    assert b.open_untrusted(a.seal(DatagramKind.GOSSIP, b"x", target="")).body == b"x"
    assert reason(b, a.seal(DatagramKind.DIRECTORY, b"x", target="")) == "target"


def test_a_replayed_datagram_is_dropped() -> None:
    a, b = envelope("a", OLD), envelope("b", OLD)
    data = a.seal(DatagramKind.GOSSIP, b"x", target="b")
    b.open_untrusted(data)

    assert reason(b, data) == "replay"


def test_a_datagram_that_was_not_for_us_does_not_use_up_its_counter() -> None:
    a, b = envelope("a", OLD), envelope("b", OLD)
    data = a.seal(DatagramKind.GOSSIP, b"x", target="b")
    damaged = data[:-1] + bytes([data[-1] ^ 1])

    assert reason(b, damaged) == "key"
    assert b.open_untrusted(data).body == b"x"


def test_an_encryption_mismatch_drops_datagrams_in_both_directions() -> None:
    clear = envelope("a").seal(DatagramKind.GOSSIP, b"x", target="b")
    sealed = envelope("a", OLD).seal(DatagramKind.GOSSIP, b"x", target="b")

    assert reason(envelope("b", OLD), clear) == "unsealed"
    assert reason(envelope("b"), sealed) == "sealed"


def test_each_boot_uses_a_different_key() -> None:
    # Reusing a counter with the same key would break AES-GCM.
    first, second = Credentials("a", 1, "test", Keyring((OLD,))), Credentials("a", 2, "test", Keyring((OLD,)))

    one = first.encrypt(bytes(16), b"", counter=0)
    other = second.encrypt(bytes(16), b"", counter=0)

    assert one != other


def test_every_part_of_the_clear_header_is_authenticated() -> None:
    data = envelope("abc", OLD).seal(DatagramKind.GOSSIP, b"x", target="b")
    header_bytes = 2 + 3 + 16

    for at in range(header_bytes):
        mutated = data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]
        with pytest.raises(EnvelopeError):
            envelope("b", OLD).open_untrusted(mutated)


def both(name: str) -> Envelope:
    return Envelope(Credentials(name, 7, "test", Keyring((OLD,)), accepts_plaintext=True))


def test_during_migration_each_peer_is_addressed_in_its_own_mode() -> None:
    plain, sealed, between = envelope("plain"), envelope("sealed", OLD), both("between")
    for peer in (plain, sealed):
        between.open_untrusted(peer.seal(DatagramKind.GOSSIP, b"hello", target="between"))
    assert plain.open_untrusted(between.seal(DatagramKind.GOSSIP, b"x", target="plain")).body == b"x"
    assert sealed.open_untrusted(between.seal(DatagramKind.GOSSIP, b"x", target="sealed")).body == b"x"


def test_a_peer_that_reverts_to_plaintext_is_sent_plaintext() -> None:
    between = both("between")
    between.open_untrusted(envelope("a", OLD).seal(DatagramKind.GOSSIP, b"x", target="between"))
    plain = envelope("a")
    between.open_untrusted(plain.seal(DatagramKind.GOSSIP, b"x", target="between"))
    assert plain.open_untrusted(between.seal(DatagramKind.GOSSIP, b"x", target="a")).body == b"x"


def test_replays_are_dropped_during_migration() -> None:
    data = envelope("a", OLD).seal(DatagramKind.GOSSIP, b"x", target="between")
    between = both("between")
    between.open_untrusted(data)
    assert reason(between, data) == "replay"


@pytest.mark.parametrize("keys", [(), (OLD,)])
def test_a_datagram_that_ends_before_its_body_is_dropped(keys: tuple[bytes, ...]) -> None:
    data, receiver = envelope("a", *keys).seal(DatagramKind.GOSSIP, b"", target="b"), envelope("b", *keys)

    assert {reason(receiver, data[:end]) for end in range(len(data))} <= {"garbage", "key"}


@pytest.mark.parametrize(
    ("name", "version", "padding", "expected"),
    [
        ("a", 2, 0, "version"),
        ("a", 0, MAX_DATAGRAM, "garbage"),
        ("", 0, 0, "garbage"),
        ("n" * 254, 0, 0, "garbage"),
    ],
    ids=["a later version", "too large", "no name", "a long name"],
)
def test_the_form_is_checked_even_without_a_key(name: str, version: int, padding: int, expected: str) -> None:
    data = envelope(name).seal(DatagramKind.GOSSIP, b"", target="b")

    assert reason(envelope("b"), bytes([version]) + data[1:] + bytes(padding)) == expected


@pytest.mark.parametrize(("name", "listed"), [("a", ["a"]), ("\x1b[2J", [])])
def test_a_sender_with_another_key_is_listed_if_its_name_is_printable(name: str, listed: list[str]) -> None:
    credentials = Credentials("b", 7, "test", Keyring((OLD,)))

    reason(Envelope(credentials), envelope(name, NEW).seal(DatagramKind.GOSSIP, b"", target="b"))

    assert [one.name for one in credentials.rejected_peers.recent(60)] == listed


def test_the_highest_counters_of_a_peer_are_handled_like_any_others(monkeypatch) -> None:
    receiver, highest, datagrams = envelope("b", OLD), 2**64 - 1, []
    for start in 0, highest - 1:
        monkeypatch.setattr("secrets.randbits", lambda _bits, start=start: start)
        sender = Envelope(Credentials("a", highest, "test", Keyring((OLD,))))
        datagrams.append(sender.seal(DatagramKind.GOSSIP, b"", target="b"))

    assert [receiver.open_untrusted(data).boot for data in datagrams] == [highest] * 2
    assert [reason(receiver, data) for data in datagrams] == ["replay"] * 2
