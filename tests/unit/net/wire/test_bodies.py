import pytest

from spegel_gossip.errors import DecodeError
from spegel_gossip.net.wire.credentials import Credentials
from spegel_gossip.net.wire.keyring import Keyring
from spegel_gossip.net.wire.signing import BodySealer, request_context, response_context

OLD, NEW = bytes(range(32)), bytes(range(32, 64))


def sealer(name: str, *keys: bytes, cluster: str = "test") -> BodySealer:
    return BodySealer(Credentials(name, 1, cluster, Keyring(keys) if keys else None))


def test_any_key_in_the_keyring_decrypts_a_body() -> None:
    sealed = sealer("a", OLD).seal(b"body", context="c")

    assert sealer("b", NEW, OLD).open_untrusted(sealed, sender="a", context="c") == b"body"


@pytest.mark.parametrize(
    ("opener", "sender", "context"),
    [
        (sealer("b", NEW), "a", response_context("1", 200)),
        (sealer("b", OLD, cluster="other"), "a", response_context("1", 200)),
        (sealer("b", OLD), "c", response_context("1", 200)),
        (sealer("b", OLD), "a", response_context("2", 200)),
        (sealer("b", OLD), "a", response_context("1", 404)),
        (sealer("b", OLD), "a", request_context("1")),
        (sealer("b"), "a", response_context("1", 200)),
    ],
    ids=["key", "cluster", "sender", "nonce", "status", "direction", "no key"],
)
def test_a_body_is_bound_to_its_context(opener: BodySealer, sender: str, context: str) -> None:
    sealed = sealer("a", OLD).seal(b"body", context=response_context("1", 200))

    with pytest.raises(DecodeError):
        opener.open_untrusted(sealed, sender=sender, context=context)


def test_encryption_requires_a_key() -> None:
    with pytest.raises(RuntimeError):
        sealer("a").seal(b"body", context="c")


def test_a_nodes_client_and_server_never_use_the_same_nonce(monkeypatch) -> None:
    monkeypatch.setattr("secrets.randbits", lambda _bits: 7)
    credentials = Credentials("a", 1, "test", Keyring((bytes(32),)))
    client, server = BodySealer(credentials), BodySealer(credentials)

    assert client.seal(b"body", context="same") != server.seal(b"body", context="same")


def test_a_truncated_body_is_refused() -> None:
    sealed, opener = sealer("a", OLD).seal(b"body", context="c"), sealer("b", OLD)

    for end in range(len(sealed)):
        with pytest.raises(DecodeError):
            opener.open_untrusted(sealed[:end], sender="a", context="c")


@pytest.mark.parametrize(
    ("keys", "version", "cause"),
    [((), 1, "no cluster key"), ((NEW,), 1, "same cluster key"), ((OLD,), 2, "unknown version")],
)
def test_the_error_says_why_a_body_does_not_open(keys: tuple[bytes, ...], version: int, cause: str) -> None:
    sealed = bytes([version]) + sealer("a", OLD).seal(b"body", context="c")[1:]

    with pytest.raises(DecodeError, match=cause):
        sealer("b", *keys).open_untrusted(sealed, sender="a", context="c")
