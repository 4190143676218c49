import contextlib
from typing import Any

import pytest

from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.net.wire import signing
from spegel_gossip.net.wire import signing as nonces_module
from spegel_gossip.net.wire.client import OutgoingRequest, Signer
from spegel_gossip.net.wire.credentials import Credentials, Mismatch
from spegel_gossip.net.wire.keyring import Keyring
from spegel_gossip.net.wire.signing import (
    MAX_NONCES,
    MAX_NONCES_PER_SENDER,
    SKEW_WINDOW,
    BodySealer,
    NonceCache,
    NonceState,
    RequestRefusedError,
    RequestVerifier,
)

OLD, NEW = Keyring((bytes(range(32)),)), Keyring((bytes(range(32, 64)),))
NOW = 1_800_000_000.0
TARGET = "/blobs/sha256:00"


def signed(
    *,
    keyring: Keyring | None = OLD,
    to: str = "b",
    target: str = TARGET,
    cluster: str = "test",
    now: float = NOW,
    sender: str = "a",
    headers: dict[str, str] | None = None,
) -> dict[str, str]:
    """Return the headers of a signed request, as the server receives them."""
    credentials = Credentials(sender, 1, cluster, keyring)
    signer = Signer(credentials, BodySealer(credentials), lambda: now)
    question = OutgoingRequest(Peer(to, "", ()), "GET", target, headers or {}, b"", is_sealed=False)
    _, data = signer.sign(question)
    lines = data.decode().split("\r\n")[1:-2]
    return {name.lower(): value for name, value in (line.split(": ", 1) for line in lines)}


def verifier(*, keyring: Keyring | None = OLD, now: float = NOW) -> RequestVerifier:
    return RequestVerifier(Credentials("b", 1, "test", keyring), lambda: now)


def refusal(headers: dict[str, str], *, of: RequestVerifier, target: str = TARGET) -> tuple[int, str]:
    with pytest.raises(RequestRefusedError) as caught:
        of.check("GET", target, headers)
    return caught.value.status, caught.value.reason


@pytest.mark.parametrize("keyring", [OLD, None])
def test_a_request_of_a_member_passes_and_names_its_sender(keyring: Keyring | None) -> None:
    assert verifier(keyring=keyring).check("GET", TARGET, signed(keyring=keyring)) == "a"


def test_any_member_name_survives_header_encoding() -> None:
    assert verifier().check("GET", TARGET, signed(sender="knöten/1 %")) == "knöten/1 %"


def test_a_replayed_request_is_refused() -> None:
    headers, server = signed(), verifier()
    server.check("GET", TARGET, headers)

    assert refusal(headers, of=server) == (401, "replay")


def test_a_request_under_the_second_key_passes() -> None:
    both = Keyring((*NEW.keys, *OLD.keys))

    assert verifier(keyring=both).check("GET", TARGET, signed()) == "a"


def test_an_unsigned_request_is_refused() -> None:
    assert refusal({}, of=verifier()) == (401, "unsigned")
    assert refusal(signed(keyring=None), of=verifier()) == (401, "unsigned")


def test_a_request_under_another_key_is_refused() -> None:
    assert refusal(signed(keyring=NEW), of=verifier()) == (401, "signature")


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("range", "bytes=5-"),
        (signing.CLUSTER, "0" * 16),
        (signing.SENDER, "c"),
        (signing.RECIPIENT, "c"),
        (signing.TIME, str(round(NOW * 1000) + 1)),
        (signing.NONCE, "0" * 32),
        (signing.BODY_HASH, "0" * 64),
        (signing.SEALED, "1"),
        ("spegel-gossip-anything", "x"),
    ],
)
def test_every_relevant_header_is_signed(name: str, value: str) -> None:
    headers = signed(headers={"Range": "bytes=0-"}) | {name: value}

    assert refusal(headers, of=verifier()) == (401, "signature")


def test_method_and_target_are_signed() -> None:
    assert refusal(signed(), of=verifier(), target="/blobs/sha256:01") == (401, "signature")
    with pytest.raises(RequestRefusedError):
        verifier().check("DELETE", TARGET, signed())


def test_removing_the_range_header_breaks_the_signature() -> None:
    headers = signed(headers={"Range": "bytes=0-"})
    del headers["range"]

    assert refusal(headers, of=verifier()) == (401, "signature")


def test_a_request_for_another_member_is_refused() -> None:
    assert refusal(signed(to="c"), of=verifier()) == (403, "recipient")


@pytest.mark.parametrize("keyring", [OLD, None])
def test_only_gossip_may_omit_the_recipient(keyring: Keyring | None) -> None:
    server = verifier(keyring=keyring)
    gossip = "/gossip/push-pull"

    assert server.check("GET", gossip, signed(to="", target=gossip, keyring=keyring)) == "a"
    assert refusal(signed(to="", keyring=keyring), of=server) == (403, "recipient")
    for_another = signed(to="c", target=gossip, keyring=keyring)
    assert refusal(for_another, of=server, target=gossip) == (403, "recipient")


def test_another_cluster_without_a_key_is_refused() -> None:
    headers = signed(keyring=None, cluster="other")

    assert refusal(headers, of=verifier(keyring=None)) == (403, "cluster")


@pytest.mark.parametrize("offset", [-2 * 86_400.0, -SKEW_WINDOW - 1, SKEW_WINDOW + 1, 2 * 86_400.0])
def test_a_peer_with_clock_skew_receives_the_signed_time(offset: float) -> None:
    headers = signed(now=NOW + offset)

    with pytest.raises(RequestRefusedError) as caught:
        verifier().check("GET", TARGET, headers)

    assert (caught.value.status, caught.value.reason) == (401, "skew")
    told = caught.value.headers
    assert told[signing.TIME] == str(round(NOW * 1000))
    nonce = headers[signing.NONCE]
    assert signing.is_signed_time(OLD, "test", nonce, told[signing.TIME], told[signing.SIGNATURE])
    assert not signing.is_signed_time(OLD, "test", "0" * 32, told[signing.TIME], told[signing.SIGNATURE])


@pytest.mark.parametrize("offset", [-SKEW_WINDOW + 1, SKEW_WINDOW - 1])
def test_a_clock_within_the_window_passes(offset: float) -> None:
    assert verifier().check("GET", TARGET, signed(now=NOW + offset)) == "a"


def test_an_unauthenticated_peer_does_not_receive_the_time() -> None:
    with pytest.raises(RequestRefusedError) as caught:
        verifier().check("GET", TARGET, signed(keyring=NEW, now=0))

    assert signing.TIME not in caught.value.headers


@pytest.mark.parametrize(
    ("ours", "theirs", "mismatch"),
    [
        (OLD, {"keyring": NEW}, Mismatch.KEY),
        (OLD, {"keyring": None}, Mismatch.NO_KEY),
        (None, {"keyring": NEW}, Mismatch.NO_KEY_HERE),
        (OLD, {"cluster": "other"}, Mismatch.CLUSTER),
        (None, {"cluster": "other", "keyring": None}, Mismatch.CLUSTER),
    ],
)
def test_a_rejected_peer_is_recorded_with_the_reason(
    ours: Keyring | None, theirs: dict[str, Any], mismatch: Mismatch
) -> None:
    credentials = Credentials("b", 1, "test", ours)
    with contextlib.suppress(RequestRefusedError):
        RequestVerifier(credentials, lambda: NOW).check("GET", TARGET, signed(**theirs))

    assert [(one.name, one.mismatch) for one in credentials.rejected_peers.recent(60.0)] == [("a", mismatch)]


def test_expired_nonces_are_dropped() -> None:
    nonces = NonceCache()

    assert nonces.accept("n", sender="a", expires_at=10.0, now=0.0) is NonceState.NEW
    assert nonces.accept("n", sender="a", expires_at=10.0, now=10.0) is NonceState.SEEN
    assert nonces.accept("m", sender="a", expires_at=41.0, now=11.0) is NonceState.NEW
    assert len(nonces) == 1


def full_of_nonces(*, expires_at: float) -> NonceCache:
    nonces = NonceCache()
    for number in range(MAX_NONCES):
        accepted = nonces.accept(
            f"{number}", sender=f"s{number % 7}", expires_at=expires_at, now=expires_at - 30
        )
        assert accepted is NonceState.NEW
    return nonces


def test_a_replay_is_refused_however_many_requests_came_in_between() -> None:
    nonces = full_of_nonces(expires_at=30.0)

    assert nonces.accept("one more", sender="b", expires_at=31.0, now=1.0) is NonceState.CACHE_FULL
    assert nonces.accept("0", sender="s0", expires_at=30.0, now=1.0) is NonceState.SEEN
    assert len(nonces) == MAX_NONCES
    assert nonces.accept("later", sender="b", expires_at=61.0, now=31.0) is NonceState.NEW


def test_a_flooding_member_locks_out_only_itself() -> None:
    nonces = NonceCache()
    verdicts = [
        nonces.accept(str(number), sender="busy", expires_at=30.0, now=0.0) for number in range(MAX_NONCES)
    ]

    assert verdicts.count(NonceState.NEW) == MAX_NONCES_PER_SENDER
    assert nonces.accept("n", sender="other", expires_at=30.0, now=0.0) is NonceState.NEW
    assert nonces.accept("m", sender="busy", expires_at=61.0, now=31.0) is NonceState.NEW


def test_a_clock_that_was_set_back_does_not_leave_the_table_full_for_ever() -> None:
    nonces = full_of_nonces(expires_at=2 * 86_400.0)

    assert nonces.accept("n", sender="a", expires_at=40.0, now=10.0) is NonceState.NEW


def test_a_request_is_refused_when_the_nonce_cache_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nonces_module, "MAX_NONCES", 2)
    server = verifier()
    for _ in range(2):
        server.check("GET", TARGET, signed())

    assert refusal(signed(), of=server) == (503, "nonces_full")


@pytest.mark.parametrize(
    ("name", "value", "reason"),
    [
        (signing.NONCE, "", "form"),
        (signing.NONCE, "0" * 33, "form"),
        (signing.TIME, "", "form"),
        (signing.TIME, "-1", "form"),
        (signing.TIME, "\N{SUPERSCRIPT TWO}", "form"),
        pytest.param(signing.TIME, "9" * 400, "form", id="beyond a float"),
        (signing.TIME, "9" * signing.MAX_TIME_DIGITS, "skew"),
        (signing.SENDER, "", "sender"),
        pytest.param(signing.SENDER, "n" * 254, "sender", id="a long name"),
    ],
)
def test_a_valid_signature_does_not_excuse_an_invalid_header(name: str, value: str, reason: str) -> None:
    headers = signed() | {name: value}
    headers[signing.SIGNATURE] = signing.sign_request(OLD.primary, "test", "GET", TARGET, headers)

    assert refusal(headers, of=verifier())[1] == reason


def test_during_migration_a_signature_is_optional_but_is_checked() -> None:
    server = RequestVerifier(Credentials("b", 1, "test", OLD, accepts_plaintext=True), lambda: NOW)

    assert server.check("GET", TARGET, signed(keyring=None)) == "a"
    assert refusal(signed(keyring=NEW), of=server) == (401, "signature")
