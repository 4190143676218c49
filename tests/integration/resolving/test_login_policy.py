"""Which logins get an image from the cluster under the policy `login`."""

import hashlib
import json
from http import HTTPStatus
from types import SimpleNamespace

import pytest
import trio

from fakes.forecasts import cover_gap
from fakes.virtual_time import settle
from integration.resolving.mirrors import (
    INDEX,
    NAME,
    NEW,
    OLD,
    OUTAGE_REPORTED,
    SOURCE,
    let_pass,
)
from integration.routing.lookup.nodes import until_true
from lab import images
from spegel_gossip.interfaces.content import BlobAdded, ImageRemoved
from spegel_gossip.interfaces.facts import Fact, FactKey, FactKind
from spegel_gossip.ledger.attempts import RETRY_AFTER
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import Platform
from spegel_gossip.oci.reference import pinned
from spegel_gossip.oci.resolve_policy import ResolvePolicies
from spegel_gossip.probes.login import NO_LOGIN, UNREADABLE_LOGIN, LoginIdentity, login_key
from spegel_gossip.probes.results import ProbeOutcome
from spegel_gossip.resolving import grants
from spegel_gossip.routing.lookup.facts import MAX_FACTS_PER_TOPIC

IMAGE = pinned(NAME, Digest.parse(OLD.root.digest))
LOGIN_POLICY = ResolvePolicies.parse(["team/=login"])

ACCEPT_OF_A_RESOLVE = "a/b, c/d, */*"
"""containerd lists several media types to resolve a name, and only one to download a manifest."""


class Pod:
    """containerd with one login, under the policy `login`."""

    def __init__(self, mirror, password=None):
        self.mirror, self._password, self._token = mirror, password, []

    async def _ask(self, method, path, accept=ACCEPT_OF_A_RESOLVE):
        headers = [("User-Agent", "containerd/v1.7.27"), ("Accept", accept)]
        target = f"/v2/team/app/manifests/{path}?ns={NAME.registry}"
        if not self._token:
            challenge = (await self.mirror.ask(target, method=method, headers=headers)).headers[
                "www-authenticate"
            ]
            realm = challenge.split('"')[1].removeprefix("http://registry.test")
            form = {"method": "POST", "body": f"username=u&password={self._password}".encode()}
            granted = await self.mirror.ask(realm, **(form if self._password else {}))
            self._token = [("Authorization", f"Bearer {granted.json()['access_token']}")]
        return await self.mirror.ask(target, method=method, headers=headers + self._token)

    async def download(self, image, accept=f"{images.MANIFEST}, */*"):
        await self._ask("GET", image.root.digest, accept)

    async def is_served(self):
        return (await self._ask("HEAD", "v1")).status == HTTPStatus.OK


@pytest.fixture
async def guarded(start):
    """A mirror with the policy `login`, during a declared outage."""
    mirror = await start(resolve_policies=LOGIN_POLICY)
    mirror.is_declared = True
    return mirror


async def test_only_a_download_that_is_stored_earns_a_grant(guarded):
    await Pod(guarded, "right").download(OLD)
    await Pod(guarded, "resolving").download(OLD, accept=ACCEPT_OF_A_RESOLVE)
    await guarded.add(OLD, SOURCE)
    await Pod(guarded).download(OLD)  # into another namespace of containerd

    served = [await Pod(guarded, password).is_served() for password in ("resolving", "wrong", None, "right")]

    assert served == [False, False, False, True]
    assert await guarded.resolve() == OUTAGE_REPORTED  # Docker gives a mirror no login.


@pytest.mark.parametrize(
    "program", ["docker/28.5.2 os/linux containerd-client/2.1.4+unknown", "containerd/2.2.1+unknown"]
)
async def test_docker_and_nerdctl_are_not_asked_for_a_login(guarded, program):
    await Pod(guarded, "right").download(OLD)
    await guarded.add(OLD, SOURCE)
    agent = ("User-Agent", program)

    response = await guarded.ask(
        f"/v2/team/app/manifests/v1?ns={NAME.registry}", method="HEAD", headers=[agent]
    )

    assert response.status != HTTPStatus.OK
    assert "www-authenticate" not in response.headers


@pytest.fixture
def may_hash(monkeypatch):
    """Slow hashes do not finish until this event is set."""
    event = trio.Event()

    async def run_later(function, *args):
        await event.wait()
        return function(*args)

    monkeypatch.setattr(grants, "run_in_thread", run_later)
    return event


async def test_a_download_does_not_wait_for_its_hash_and_still_earns_its_grant(start, guarded, may_hash):
    other = await start("other", resolve_policies=LOGIN_POLICY)
    with trio.fail_after(10):
        for password in ("first", "second"):
            await Pod(guarded, password).download(OLD)
        await Pod(guarded, "elsewhere").download(NEW)
        await guarded.add(OLD, SOURCE)
        assert await Pod(guarded, "second").is_served()
    assert not await Pod(guarded).is_served()

    may_hash.set()

    other.is_declared = True
    with trio.fail_after(20):
        while not await Pod(other, "second").is_served():  # noqa: ASYNC110
            await trio.sleep(0.01)
    assert not await Pod(other, "elsewhere").is_served()


def own_login(password):
    return LoginIdentity(login_key(NAME.registry, b"u", password.encode(), None), is_own=True)


@pytest.mark.parametrize("login", [NO_LOGIN, UNREADABLE_LOGIN], ids=["withheld", "unreadable"])
@pytest.mark.parametrize(
    ("first", "server", "is_public"),
    [
        (ProbeOutcome.FOUND, None, True),
        (ProbeOutcome.DENIED, None, False),
        (ProbeOutcome.FOUND, ProbeOutcome.DENIED, False),
    ],
    ids=["public", "private", "an open cache"],
)
async def test_only_the_registrys_response_to_a_guest_makes_an_image_public(
    guarded, login, first, server, is_public
):
    guarded.outcome, guarded.server_outcome, guarded.login = first, server, login
    await Pod(guarded).download(OLD)
    await guarded.add(OLD, SOURCE)
    await settle()

    assert [await Pod(guarded, one).is_served() for one in (None, "wrong")] == [is_public] * 2
    assert await cover_gap(guarded.parts, NAME, IMAGE.digest) == ("covered" if is_public else "no-login")


async def pull_without_a_secret(mirror, image, *manifests):
    pod, mirror.is_declared = Pod(mirror), False
    await pod.is_served()
    for manifest in (image.root, *manifests):
        await pod.download(SimpleNamespace(root=manifest))
    await mirror.add(image, SOURCE)
    await settle()
    mirror.is_declared = True


@pytest.mark.parametrize("is_accepted", [False, True], ids=["another program's login", "containerd's login"])
async def test_a_pull_without_a_secret_earns_grants_only_if_containerd_can_repeat_it(guarded, is_accepted):
    guarded.login, guarded.accepts_login = own_login("own"), is_accepted

    await pull_without_a_secret(guarded, INDEX, INDEX.manifests[0])

    assert await Pod(guarded).is_served() == is_accepted
    platforms = (pinned(NAME, Digest.parse(one.digest)) for one in INDEX.manifests[:2])
    granted = [await guarded.parts.grants.has_grant(one, guarded.login) for one in platforms]
    assert (granted, guarded.repeated_logins) == ([is_accepted, False], [guarded.login])


async def test_a_pull_of_another_platform_is_not_repeated_because_that_would_download_an_image(guarded):
    guarded.login, guarded.parts.catalog.platform = own_login("own"), Platform("linux", "s390x")

    await pull_without_a_secret(guarded, INDEX)

    assert guarded.repeated_logins == []


async def test_containerds_own_login_earns_a_grant_for_itself_alone(guarded):
    guarded.login, guarded.accepts_login = own_login("right"), True
    await pull_without_a_secret(guarded, OLD)

    for guarded.login in (own_login("wrong"), NO_LOGIN, UNREADABLE_LOGIN):
        assert not await Pod(guarded).is_served()
    guarded.login = own_login("right")
    assert [await Pod(guarded, one).is_served() for one in (None, "wrong", "right")] == [True, False, True]


async def test_a_warm_copy_that_arrives_after_a_request_earns_it_neither_a_grant_nor_a_scope(guarded):
    await Pod(guarded, "unchecked").download(OLD)

    await guarded.resolver.on_content(BlobAdded(IMAGE.digest, OLD.root.size, is_hidden=True))
    await settle()

    assert not await guarded.parts.catalog.scope.allows(NAME, IMAGE.digest)
    assert not await guarded.parts.grants.has_grant(IMAGE, own_login("unchecked"))
    await guarded.add(OLD, SOURCE)
    assert await guarded.parts.grants.has_grant(IMAGE, own_login("unchecked"))


async def test_a_secret_that_came_with_the_nodes_header_has_its_grant_only_beside_that_header(guarded):
    guarded.login = LoginIdentity("header", is_own=True, host_key="header")
    await Pod(guarded, "unchecked").download(OLD)
    await guarded.add(OLD, SOURCE)
    assert await Pod(guarded, "unchecked").is_served()

    guarded.login = NO_LOGIN
    assert not await Pod(guarded, "unchecked").is_served()


def grant_of_release_0_10(password):
    """Return the rows of `facts.json`."""
    hashed, topic = "none", f"{NAME.registry}/team/app logins {IMAGE.digest}"
    if password:
        fast = hashlib.sha256(json.dumps([NAME.registry, "u", password, None]).encode()).hexdigest()
        hashed = hashlib.scrypt(fast.encode(), salt=b"spegel-gossip login", n=2**14, r=8, p=1, dklen=32).hex()
    subjects = topic, f"{topic} at {Digest.of(f'{IMAGE} {hashed}'.encode())}"
    return [["granted", subject, 1, str(Digest.of(b""))] for subject in subjects]


@pytest.mark.parametrize("table", ["facts", "copies"])
@pytest.mark.parametrize(
    ("password", "guests_get", "served"),
    [
        ("right", ProbeOutcome.DENIED, [False, True]),
        (None, ProbeOutcome.DENIED, [False, False]),
        (None, ProbeOutcome.FOUND, [True, True]),
    ],
)
async def test_the_grants_of_release_0_10_count_only_for_a_secret(
    start, tmp_path, table, password, guests_get, served
):
    (tmp_path / "facts.json").write_text(json.dumps({"facts": []} | {table: grant_of_release_0_10(password)}))
    mirror = await start(state_dir=tmp_path, resolve_policies=LOGIN_POLICY)
    mirror.outcome, mirror.is_declared = guests_get, True
    await mirror.add(OLD, SOURCE)
    await settle()

    assert [await Pod(mirror, one).is_served() for one in (None, "right")] == served
    assert await mirror.parts.grants.has_any(IMAGE) == bool(password)
    assert (
        await cover_gap(mirror.parts, NAME, IMAGE.digest)
        == ["no-login", "known-logins", "covered"][sum(served)]
    )


async def test_use_keeps_a_grant_among_rotating_tokens_also_after_a_restart(start, tmp_path):
    grant_of_daily = grant_of_release_0_10("daily")
    saved = [*grant_of_daily, *grant_of_release_0_10("unused")]
    (tmp_path / "facts.json").write_text(json.dumps({"facts": saved}))
    mirror = await start(state_dir=tmp_path, resolve_policies=LOGIN_POLICY)
    facts, topic = mirror.node.lookup.facts, grants.topic_of(IMAGE)
    await mirror.add(OLD, SOURCE)
    _, daily_subject, *_ = grant_of_daily[-1]
    tokens_between_uses = MAX_FACTS_PER_TOPIC * 3 // 4
    for token in range(3 * tokens_between_uses):
        facts.keep_copy(FactKey(FactKind.GRANTED, f"{topic} at {token}"), Fact(int(mirror.clock() * 1000)))
        if token % tokens_between_uses == tokens_between_uses // 2:
            await Pod(mirror, "daily").is_served()
            await until_true(lambda: facts.shared(topic)[-1][0].subject == daily_subject)
    mirror.is_declared = True

    assert [await Pod(mirror, one).is_served() for one in ("daily", "unused")] == [True, False]


async def test_a_hash_that_fails_costs_only_its_grant(guarded, monkeypatch):
    def fail(_login):
        raise ValueError("malloc failure")

    monkeypatch.setattr(grants, "_scrypt", fail)
    await Pod(guarded, "right").download(OLD)
    await guarded.add(OLD, SOURCE)

    assert not await Pod(guarded, "wrong").is_served()


@pytest.mark.usefixtures("may_hash")
@pytest.mark.parametrize("password", [None, "new"])
async def test_an_import_has_no_grant_so_its_pull_waits_for_no_hash(guarded, password):
    guarded.is_declared = False
    await guarded.add(OLD)

    with trio.fail_after(10):
        assert not await Pod(guarded, password).is_served()


async def test_the_topics_of_an_index_and_its_manifests_are_held_as_long_as_the_image(guarded, monkeypatch):
    facts, released = guarded.node.lookup.facts, []
    topics = {grants.topic_of(pinned(NAME, Digest.parse(one.digest))) for one in INDEX.manifests}
    guarded.is_paused = True  # A survey would add a fact, which keeps its topic followed.
    await guarded.add(INDEX, SOURCE)
    assert len(topics) == len(INDEX.manifests) > 1
    assert topics <= set(facts.topics())

    monkeypatch.setattr(facts, "_on_topic_changed", released.append)
    await guarded.add(INDEX, SOURCE)
    assert not topics & set(released)

    await guarded.add(NEW, SOURCE)
    assert not any(map(facts.is_followed, topics))
    await guarded.resolver.on_content(ImageRemoved(NAME))
    assert not facts._holds


async def test_a_login_beyond_the_budget_is_not_taken_for_a_pull_without_one(guarded, monkeypatch):
    await guarded.add(NEW, SOURCE)
    assert not await Pod(guarded, "known").is_served()
    monkeypatch.setattr(grants, "HASH_BURST", 0)
    for password in ("known", "new"):
        await Pod(guarded, password).download(OLD)
        await guarded.add(OLD, SOURCE)

    served = [await Pod(guarded, password).is_served() for password in ("new", None, "known")]

    assert served == [False, False, True]


async def test_logins_that_get_no_image_leave_the_budget_to_one_that_does(guarded, monkeypatch):
    monkeypatch.setattr(grants, "HASH_BURST", 1)
    guarded.is_declared = False
    for number in range(5):
        assert not await Pod(guarded, f"wrong-{number}").is_served()
    await Pod(guarded, "right").download(OLD)
    await guarded.add(OLD, SOURCE)
    guarded.is_declared = True

    assert await Pod(guarded, "right").is_served()


async def test_a_token_from_before_a_restart_is_not_taken_for_a_pull_without_a_login(start, guarded):
    pod = Pod(await start("before", resolve_policies=LOGIN_POLICY), "right")
    await pod.download(OLD)
    pod.mirror = guarded
    await pod.download(OLD)
    await guarded.add(OLD, SOURCE)

    assert not await Pod(guarded).is_served()


async def test_explain_takes_the_next_pull_for_the_retry_of_a_login_that_has_failed(guarded):
    await guarded.add(OLD, SOURCE)
    guarded.is_declared = False
    await Pod(guarded, "right").is_served()
    await let_pass(RETRY_AFTER)

    assert (await guarded.resolver.preview(NAME)).situation.is_retry
