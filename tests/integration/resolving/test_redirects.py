"""How the mirror declines containerd's requests: with a redirect, a message or a status."""

from contextlib import aclosing
from http import HTTPStatus

import pytest

from fakes.http_client import HttpClient
from integration.resolving.mirrors import CACHE, NAME, OLD, OLD_LAYER, SERVER, SOURCE
from spegel_gossip.oci.digest import Digest
from spegel_gossip.probes.results import ProbeOutcome
from spegel_gossip.resolving.outages import shared_probes
from spegel_gossip.swarm.slots import DEFAULT_SLOTS

LAYER = f"blobs/{OLD_LAYER}"
MESSAGE = "registry-error"
"""A redirect to a URL that only carries an error message."""


async def declined(mirror, method, path, *, release="2.4.3", wanted=None):
    """Return the host to which containerd is redirected, `MESSAGE`, or else the status."""
    headers = [("User-Agent", f"containerd/v{release}"), *([("Range", wanted)] if wanted else [])]
    headers += [("Accept", "a/b, c/d, */*" if path.startswith("manifests/") else "a/b, */*")]
    reply = await mirror.ask(f"/v2/team/app/{path}?ns={NAME.registry}", method=method, headers=headers)
    hosts = {
        f"{SERVER.url}/team/app/{path}": SERVER,
        f"{CACHE.url}/team/app/{path}?ns=registry.test%3A5000": CACHE,
    }
    location = reply.headers.get("location", "")
    return hosts.get(location) or location.partition("%")[0] or reply.status


@pytest.mark.parametrize(
    ("release", "may_redirect", "name", "download"),
    [
        ("1.7.27", True, HTTPStatus.NOT_FOUND, SERVER),
        ("2.0.0", True, SERVER, SERVER),
        ("2.0.0", False, MESSAGE, HTTPStatus.BAD_GATEWAY),
    ],
)
@pytest.mark.parametrize("outcome", [ProbeOutcome.DENIED, ProbeOutcome.FAILED])
async def test_a_request_is_declined_with_the_response_that_hides_least(
    start, outcome, release, may_redirect, name, download
):
    mirror = await start()
    mirror.outcome, mirror.may_redirect = outcome, may_redirect

    assert await declined(mirror, "HEAD", "manifests/v1", release=release) == name
    assert await declined(mirror, "GET", LAYER, release=release) == download


async def test_a_registry_that_has_just_been_slow_to_fail_is_not_waited_for_twice(start, monkeypatch):
    monkeypatch.setattr(shared_probes, "SLOW_FAILURE", -1)
    mirror = await start()
    assert await declined(mirror, "HEAD", "manifests/v1") == SERVER

    mirror.outcome = ProbeOutcome.UNREACHABLE

    assert await declined(mirror, "HEAD", "manifests/v2") == MESSAGE


@pytest.mark.parametrize(("release", "last"), [("2.4.3", HTTPStatus.BAD_GATEWAY), ("1.6.20", SERVER)])
async def test_downloads_are_not_redirected_once_several_in_a_row_have_brought_nothing(start, release, last):
    mirror = await start()
    max_redirects = 2 * DEFAULT_SLOTS - 1
    layers = [f"blobs/{Digest.of(bytes([number]))}" for number in range(max_redirects + 1)]
    await declined(mirror, "HEAD", "manifests/v1", release=release)

    replies = [await declined(mirror, "GET", one, release=release) for one in layers]
    assert replies == [*[SERVER] * max_redirects, last]

    await declined(mirror, "HEAD", "manifests/v2", release=release)
    assert await declined(mirror, "GET", layers[-1], release=release) == SERVER


@pytest.mark.parametrize("reference", ["v1", OLD.root.digest])
async def test_a_redirected_name_stays_with_the_registry_when_another_pull_finishes(start, reference):
    mirror, path = await start(), f"manifests/{reference}"
    async with aclosing(await HttpClient.connect(mirror.port)) as mirror.connection:
        assert await declined(mirror, "HEAD", path) == SERVER
        await mirror.add(OLD, SOURCE)

        replies = [await declined(mirror, one, path) for one in ("HEAD", "GET", "HEAD")]

    assert replies == [SERVER, SERVER, MESSAGE]


@pytest.mark.parametrize("library", ["2.2.1+unknown", "2.4.2+unknown"])
async def test_nerdctl_is_never_redirected(start, library):
    mirror = await start()

    assert await declined(mirror, "HEAD", "manifests/v1", release=library) == MESSAGE
    assert await declined(mirror, "GET", LAYER, release=library) == HTTPStatus.BAD_GATEWAY


async def test_docker_gets_a_manifest_on_the_connection_on_which_it_has_resolved_the_digest(start):
    mirror, target = await start(), f"/v2/team/app/manifests/{OLD.root.digest}?ns={NAME.registry}"
    await mirror.add(OLD, SOURCE)
    docker = [
        ("User-Agent", "docker/29.1.3 containerd-client/2.2.1+unknown"),
        ("Accept", OLD.root.media_type),
    ]

    async with aclosing(await HttpClient.connect(mirror.port)) as mirror.connection:
        name, manifest = [await mirror.ask(target, method=one, headers=docker) for one in ("HEAD", "GET")]

    assert name.headers["location"].startswith(MESSAGE)
    assert (manifest.status, str(Digest.of(manifest.body))) == (HTTPStatus.OK, OLD.root.digest)


async def test_a_download_that_containerd_may_split_into_ranges_is_not_redirected(start):
    mirror = await start()
    whole, first_range, later_range = None, "bytes=0-", "bytes=9-"
    ranges = [later_range, whole, later_range, first_range, later_range]

    replies = [await declined(mirror, "GET", LAYER, wanted=wanted) for wanted in ranges]

    assert replies == [HTTPStatus.BAD_GATEWAY, SERVER, SERVER, HTTPStatus.BAD_GATEWAY, HTTPStatus.BAD_GATEWAY]


@pytest.mark.parametrize(
    ("query", "location"),
    [("?ns=Index.docker.io", f"{SERVER.url}/app/{LAYER}?ns=Index.docker.io"), ("", None)],
)
async def test_a_redirect_keeps_the_spelling_of_the_request(start, query, location):
    mirror = await start()

    reply = await mirror.ask(f"/v2/app/{LAYER}{query}", headers=[("User-Agent", "containerd/v2.4.3")])

    assert reply.headers.get("location") == location
