import json
import os
from dataclasses import replace

import pytest
import trio

from integration.client.conftest import Harness, Start
from integration.client.scripted import (
    Request,
    Response,
    ScriptedRegistry,
    SocksProxy,
    TlsRegistry,
    error,
    part_of,
    serving,
)
from lab import images
from lab.process import WAIT_TIMEOUT, wait_until
from spegel_gossip.client import transport
from spegel_gossip.client.config import ClientConfig
from spegel_gossip.client.errors import (
    DeniedError,
    NoSuchPlatformError,
    NotThereError,
    RegistryProtocolError,
    TransientError,
    WrongBytesError,
)
from spegel_gossip.client.progress import Outcome
from spegel_gossip.errors import ConfigError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import Platform
from spegel_gossip.stores.layout.directory import LayoutDirectory
from spegel_gossip.stores.layout.writer import IngestFile

IMAGE = images.image(1, [0, 300_000, 1_500_000])
LAYER = IMAGE.blobs[-1]
LAYER_BYTES = b"".join(LAYER.chunks())
MANIFEST_BYTES = b"".join(IMAGE.root.chunks())
SERVE = serving(IMAGE)


def is_layer(request: Request) -> bool:
    return request.path.endswith(LAYER.digest)


async def test_a_pull_stores_the_whole_image_and_its_tag(harness: Harness, start: Start) -> None:
    registry = await start(SERVE)

    target = await harness.pull(f"{registry.host}/team/app:v1")

    assert str(target.digest) == IMAGE.root.digest
    assert all(harness.holds(digest) for digest in IMAGE.digests)
    [entry] = LayoutDirectory(harness.root).read_index().entries
    assert (str(entry.tag), entry.target) == (f"{registry.host}/team/app:v1", target)
    total = sum(blob.size for blob in (*IMAGE.manifests, *IMAGE.blobs))
    assert harness.progress.by_source == {registry.host: total}


async def test_a_second_pull_transfers_only_the_manifest(harness: Harness, start: Start) -> None:
    registry = await start(SERVE)
    await harness.pull(f"{registry.host}/team/app:v1")
    registry.requests.clear()

    await harness.pull(f"{registry.host}/team/app:v1")

    assert [request.path for request in registry.requests] == ["/v2/team/app/manifests/v1"]
    assert set(harness.progress.outcomes.values()) == {Outcome.HELD}


async def test_a_pull_completes_a_layout_whose_copying_was_interrupted(
    harness: Harness, start: Start
) -> None:
    registry = await start(SERVE)
    await harness.pull(f"{registry.host}/team/app:v1")
    for blob in (IMAGE.root, LAYER):
        # `cp` sets a file's mode before it copies the content.
        path = harness.root / "blobs" / blob.digest.replace(":", "/")
        path.chmod(0o644)
        os.truncate(path, blob.size // 2)
        path.chmod(0o444)

    await harness.pull(f"{registry.host}/team/app:v1")

    assert (harness.root / "blobs" / LAYER.digest.replace(":", "/")).read_bytes() == LAYER_BYTES
    assert (harness.root / "blobs" / IMAGE.root.digest.replace(":", "/")).read_bytes() == MANIFEST_BYTES


async def test_a_resumed_pull_reports_that_it_is_verifying_existing_data(
    harness: Harness, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    rehash = IngestFile.rehash

    def rehash_slowly(file: IngestFile) -> bool:
        notice = f"{file.digest} is being verified"
        wait_until(lambda: any(notice in one for one in harness.notices), what="the notice")
        return rehash(file)

    monkeypatch.setattr(IngestFile, "rehash", rehash_slowly)
    harness.config = replace(harness.config, patient_for=0.01)
    registry = await start(SERVE)

    await harness.pull(f"{registry.host}/team/app:v1")

    assert any(f"{LAYER.digest} is being verified" in response for response in harness.notices)


async def test_a_stored_image_pulled_by_digest_needs_no_registry(harness: Harness, start: Start) -> None:
    registry = await start(SERVE)
    await harness.pull(f"{registry.host}/team/app@{IMAGE.root.digest}")
    registry.requests.clear()

    await harness.pull(f"{registry.host}/team/app@{IMAGE.root.digest}")

    assert registry.requests == []


async def test_a_truncated_download_resumes_at_its_offset(harness: Harness, start: Start) -> None:
    def script(request: Request) -> Response:
        return replace(SERVE(request), cut_after=700_000) if is_layer(request) else SERVE(request)

    registry = await start(script)

    await harness.pull(f"{registry.host}/team/app:v1")

    ranges = [request.headers.get("range") for request in registry.requests_for(LAYER.digest)]
    assert ranges == [None, "bytes=700000-", "bytes=1400000-"]
    assert harness.progress.restarted == []


async def test_the_next_pull_resumes_a_failed_pull(harness: Harness, start: Start) -> None:
    def script(request: Request) -> Response:
        if is_layer(request):
            return error(403) if "range" in request.headers else replace(SERVE(request), cut_after=600_000)
        return SERVE(request)

    registry = await start(script)
    with pytest.raises(DeniedError):
        await harness.pull(f"{registry.host}/team/app:v1")
    registry.script = SERVE
    registry.requests.clear()

    await harness.pull(f"{registry.host}/team/app:v1")

    assert harness.progress.offsets[Digest.parse(LAYER.digest)] == 600_000
    assert registry.requests_for(LAYER.digest)[0].headers["range"] == "bytes=600000-"


def without_ranges(request: Request) -> Response:
    if not is_layer(request):
        return SERVE(request)
    return Response(200, {}, LAYER_BYTES, cut_after=None if "range" in request.headers else 500_000)


def with_another_range(request: Request) -> Response:
    if not is_layer(request):
        return SERVE(request)
    if "range" in request.headers:
        return Response(206, {"Content-Range": f"bytes 0-{LAYER.size - 1}/{LAYER.size}"}, LAYER_BYTES)
    is_first = not with_another_range.__dict__.get("seen")
    with_another_range.__dict__["seen"] = True
    return Response(200, {}, LAYER_BYTES, cut_after=500_000 if is_first else None)


@pytest.mark.parametrize("script", [without_ranges, with_another_range])
async def test_a_download_restarts_if_the_registry_ignores_ranges(
    harness: Harness, start: Start, script: ScriptedRegistry
) -> None:
    registry = await start(script)  # type: ignore[arg-type]  # parametrize hides what it passes

    await harness.pull(f"{registry.host}/team/app:v1")

    assert harness.holds(LAYER.digest)
    assert [str(digest) for digest in harness.progress.restarted] == [LAYER.digest]


@pytest.mark.parametrize(
    "wrong",
    [
        LAYER_BYTES[:-1] + b"\xff",
        LAYER_BYTES + b"more",
    ],
)
async def test_corrupt_data_is_never_kept(harness: Harness, start: Start, wrong: bytes) -> None:
    registry = await start(lambda request: part_of(wrong, request) if is_layer(request) else SERVE(request))

    with pytest.raises(WrongBytesError, match=r"was discarded"):
        await harness.pull(f"{registry.host}/team/app:v1")

    assert not harness.holds(LAYER.digest)
    assert len(registry.requests_for(LAYER.digest)) == 2
    registry.script = SERVE
    await harness.pull(f"{registry.host}/team/app:v1")
    assert harness.holds(LAYER.digest)


async def test_a_blob_shorter_than_its_descriptor_fails_the_pull(harness: Harness, start: Start) -> None:
    def script(request: Request) -> Response:
        if not is_layer(request):
            return SERVE(request)
        return error(416) if "range" in request.headers else Response(200, {}, LAYER_BYTES[:1000])

    registry = await start(script)

    with pytest.raises(WrongBytesError):
        await harness.pull(f"{registry.host}/team/app:v1")


async def test_a_manifest_with_another_digest_is_refused(harness: Harness, start: Start) -> None:
    def script(request: Request) -> Response:
        response = SERVE(request)
        return replace(response, body=response.body + b"\n") if "/manifests/" in request.path else response

    registry = await start(script)

    with pytest.raises(WrongBytesError):
        await harness.pull(f"{registry.host}/team/app@{IMAGE.root.digest}")


@pytest.mark.parametrize("body", [b"", b"[]", b"{}", b"\xff", b'{"schemaVersion": 1}', b"[" * 100_000])
async def test_an_invalid_manifest_is_reported(harness: Harness, start: Start, body: bytes) -> None:
    registry = await start(lambda request: Response(200, {}, body))

    with pytest.raises(RegistryProtocolError, match="no usable manifest"):
        await harness.pull(f"{registry.host}/team/app:v1")


async def test_an_oversized_manifest_is_rejected(harness: Harness, start: Start) -> None:
    registry = await start(lambda request: Response(200, {}, b"x" * (5 * 1024 * 1024)))

    with pytest.raises(RegistryProtocolError, match="more than"):
        await harness.pull(f"{registry.host}/team/app:v1")


@pytest.mark.parametrize("status", [429, 500, 502, 503, 504])
async def test_transient_errors_are_retried(harness: Harness, start: Start, status: int) -> None:
    failures = [status, status]

    def script(request: Request) -> Response:
        return error(failures.pop()) if failures else SERVE(request)

    registry = await start(script)

    await harness.pull(f"{registry.host}/team/app:v1")

    assert len(harness.progress.waits) == 2
    assert harness.holds(LAYER.digest)


async def test_retry_after_is_honoured(harness: Harness, start: Start) -> None:
    failures = [error(429, Retry_After="0")]
    registry = await start(lambda request: failures.pop() if failures else SERVE(request))

    await harness.pull(f"{registry.host}/team/app:v1")

    assert harness.progress.waits == [0.0]


async def test_an_excessive_retry_after_fails_the_pull(harness: Harness, start: Start) -> None:
    registry = await start(lambda request: error(429, Retry_After="3600"))

    with pytest.raises(TransientError, match="in 3600 s"):
        await harness.pull(f"{registry.host}/team/app:v1")

    assert len(registry.requests) == 1


async def test_retries_are_limited(harness: Harness, start: Start) -> None:
    registry = await start(lambda request: error(503))

    with pytest.raises(TransientError, match="503"):
        await harness.pull(f"{registry.host}/team/app:v1")

    assert len(registry.requests) == ClientConfig().attempts


async def test_a_404_is_not_retried(harness: Harness, start: Start) -> None:
    registry = await start(lambda request: error(404, "MANIFEST_UNKNOWN"))

    with pytest.raises(NotThereError, match="manifest_unknown"):
        await harness.pull(f"{registry.host}/team/app:v1")

    assert len(registry.requests) == 1


@pytest.mark.parametrize("is_typed", [True, False])
async def test_a_signed_schema_1_image_is_reported_as_schema_1(
    harness: Harness, start: Start, is_typed: bool
) -> None:
    kind = "application/vnd.docker.distribution.manifest.v1+prettyjws" if is_typed else "application/json"
    headers = {"Content-Type": kind, "Docker-Content-Digest": f"sha256:{'0' * 64}"}
    registry = await start(lambda request: Response(200, headers, b'{"schemaVersion": 1, "signatures": []}'))

    with pytest.raises(RegistryProtocolError, match="schema 1, which is not supported"):
        await harness.pull(f"{registry.host}/team/app:v1")


async def test_an_empty_digest_header_is_ignored(harness: Harness, start: Start) -> None:
    registry = await start(lambda request: replace(SERVE(request), headers={"Docker-Content-Digest": ""}))

    assert str((await harness.pull(f"{registry.host}/team/app:v1")).digest) == IMAGE.root.digest


async def test_a_loopback_registry_may_use_tls(harness: Harness, nursery: trio.Nursery) -> None:
    registry = TlsRegistry(SERVE)
    await nursery.start(registry.run)

    await harness.pull(f"{registry.host}/team/app:v1")

    assert harness.holds(LAYER.digest)


@pytest.mark.parametrize("host", [f"{'a' * 64}.example", "127.0.0.1:70636"])
async def test_a_redirect_to_an_invalid_address_is_a_client_error(
    harness: Harness, start: Start, host: str
) -> None:
    registry = await start(lambda request: Response(307, {"Location": f"http://{host}/v2/x/manifests/v1"}))

    with pytest.raises(RegistryProtocolError, match="invalid URL"):
        await harness.pull(f"{registry.host}/team/app:v1")


@pytest.mark.usefixtures("virtual_time")
async def test_a_very_slow_body_counts_as_stalled(harness: Harness, start: Start) -> None:
    registry = await start(lambda request: replace(SERVE(request), pause=0.02 if is_layer(request) else 0.0))
    harness.config = replace(harness.config, stall_timeout=1.0, attempts=2)

    with pytest.raises(TransientError, match="bytes in"):
        await harness.pull(f"{registry.host}/team/app:v1")

    assert len(registry.requests_for(LAYER.digest)) == harness.config.attempts


@pytest.mark.parametrize("before", ["delay", "body_delay"])
@pytest.mark.usefixtures("virtual_time")
async def test_the_first_byte_has_a_longer_timeout_than_later_bytes(
    harness: Harness, start: Start, before: str
) -> None:
    # A pull-through cache fetches a whole layer before it sends the body. Some send the headers at once.
    def script(request: Request) -> Response:
        return replace(SERVE(request), **{before: 2.0}) if is_layer(request) else SERVE(request)

    registry = await start(script)
    harness.config = replace(harness.config, stall_timeout=1.0, step_timeout=1.0, attempts=1)

    await harness.pull(f"{registry.host}/team/app:v1")

    assert len(registry.requests_for(LAYER.digest)) == 1


@pytest.mark.usefixtures("virtual_time")
async def test_an_unresponsive_mirror_times_out_only_once(harness: Harness, start: Start) -> None:
    mirror = await start(lambda request: Response(delay=60.0))
    registry = await start(SERVE)
    harness.config = replace(harness.config, store_timeout=0.5)

    await harness.pull(f"{registry.host}/team/app:v1", mirrors=(mirror.url,))

    assert len(mirror.requests) == 1


class TestForeignLayers:
    """Layers that are stored at the URLs in their descriptor, such as Windows base layers."""

    @staticmethod
    def image(*urls: str) -> images.Artifact:
        config, *layers, foreign = IMAGE.blobs
        document = json.loads(MANIFEST_BYTES)
        document["layers"][-1]["urls"] = urls
        manifest = images.Blob.of(images.MANIFEST, json.dumps(document).encode())
        return images.Artifact((manifest,), (config, *layers, foreign))

    async def test_a_foreign_layer_is_fetched_from_its_url(self, harness: Harness, start: Start) -> None:
        elsewhere = await start(lambda request: part_of(LAYER_BYTES, request))
        serve = serving(self.image("ftp://old.example/x", f"{elsewhere.url}/some/layer"))
        registry = await start(lambda request: error(404) if is_layer(request) else serve(request))

        await harness.pull(f"{registry.host}/team/app:v1")

        assert harness.holds(LAYER.digest)
        assert [request.path for request in elsewhere.requests] == ["/some/layer"]

    async def test_a_foreign_layer_is_verified_against_its_digest(
        self, harness: Harness, start: Start
    ) -> None:
        elsewhere = await start(lambda request: part_of(LAYER_BYTES[:-1] + b"x", request))
        serve = serving(self.image(f"{elsewhere.url}/some/layer"))
        registry = await start(lambda request: error(404) if is_layer(request) else serve(request))

        with pytest.raises(WrongBytesError):
            await harness.pull(f"{registry.host}/team/app:v1")

        assert not harness.holds(LAYER.digest)


class TestPlatforms:
    INDEX = images.index(2)

    def without_platforms(self, *more: dict[str, object]) -> images.Artifact:
        entries = [manifest.descriptor() for manifest in self.INDEX.manifests[:-1]]
        document = {"schemaVersion": 2, "mediaType": images.INDEX, "manifests": [*more, *entries]}
        root = images.Blob.of(images.INDEX, json.dumps(document).encode())
        return images.Artifact((*self.INDEX.manifests, root), self.INDEX.blobs)

    async def test_platforms_missing_from_an_index_are_read_from_configs(
        self, harness: Harness, start: Start
    ) -> None:
        registry = await start(serving(self.without_platforms()))

        await harness.pull(f"{registry.host}/team/app:v1", platform=Platform("linux", "aarch64"))

        amd64, arm64, _root = self.INDEX.manifests
        assert harness.holds(arm64.digest)
        assert not harness.holds(amd64.digest)
        with pytest.raises(NoSuchPlatformError):
            await harness.pull(f"{registry.host}/team/app:v1", platform=Platform("linux", "s390x"))

    async def test_a_nested_index_is_searched_for_the_platform(self, harness: Harness, start: Start) -> None:
        windows = images.image(9).root.descriptor(platform={"os": "windows", "architecture": "amd64"})
        outer = self.without_platforms(windows)
        entry = outer.root.descriptor()
        document = {"schemaVersion": 2, "mediaType": images.INDEX, "manifests": [entry]}
        root = images.Blob.of(images.INDEX, json.dumps(document).encode())
        registry = await start(serving(images.Artifact((*outer.manifests, root), outer.blobs)))

        await harness.pull(f"{registry.host}/team/app:v1", platform=Platform("linux", "arm64"))

        assert harness.holds(self.INDEX.manifests[1].digest)

    async def test_one_platform_pulls_its_image_and_the_index(self, harness: Harness, start: Start) -> None:
        registry = await start(serving(self.INDEX))

        target = await harness.pull(f"{registry.host}/team/app:v1", platform=Platform("linux", "arm64"))

        amd64, arm64, _root = self.INDEX.manifests
        assert str(target.digest) == self.INDEX.root.digest
        assert harness.holds(arm64.digest)
        assert not harness.holds(amd64.digest)
        assert len(registry.requests_for("/blobs/")) == 3

    async def test_all_platforms_pull_every_image(self, harness: Harness, start: Start) -> None:
        registry = await start(serving(self.INDEX))

        await harness.pull(f"{registry.host}/team/app:v1")

        assert all(harness.holds(digest) for digest in self.INDEX.digests)

    async def test_a_missing_platform_lists_the_available_ones(self, harness: Harness, start: Start) -> None:
        registry = await start(serving(self.INDEX))

        with pytest.raises(NoSuchPlatformError, match="linux/amd64, linux/arm64"):
            await harness.pull(f"{registry.host}/team/app:v1", platform=Platform("linux", "s390x"))


class TestMirrors:
    async def test_a_mirror_is_tried_first_with_the_ns_parameter(
        self, harness: Harness, start: Start
    ) -> None:
        registry = await start(SERVE)
        mirror = await start(SERVE)

        await harness.pull(f"{registry.host}/team/app:v1", mirrors=(mirror.url,))

        assert registry.requests == []
        assert {request.query[0] for request in mirror.requests} == {("ns", registry.host)}

    async def test_the_source_node_behind_a_mirror_is_reported(self, harness: Harness, start: Start) -> None:
        registry = await start(SERVE)
        headers = {"Spegel-Gossip-Source": "node%2D3"}
        mirror = await start(lambda request: replace(SERVE(request), headers=headers))

        await harness.pull(f"{registry.host}/team/app:v1", mirrors=(mirror.url,))

        assert f"node-3 through {mirror.host}" in harness.progress.by_source

    @pytest.mark.parametrize("status", [401, 404, 429, 500])
    async def test_a_failing_mirror_is_skipped_immediately(
        self, harness: Harness, start: Start, status: int
    ) -> None:
        registry = await start(SERVE)
        mirror = await start(lambda request: error(status))

        await harness.pull(f"{registry.host}/team/app:v1", mirrors=(mirror.url,))

        assert harness.holds(LAYER.digest)
        assert harness.progress.waits == []
        assert harness.progress.skipped == [mirror.host]

    async def test_a_mirror_path_may_prefix_the_repository(self, harness: Harness, start: Start) -> None:
        def harbor(request: Request) -> Response:
            if request.path.startswith("/v2/hub/proxy/"):
                return SERVE(request)
            return Response(200, {"Content-Type": "text/html"}, b"<html>")

        mirror = await start(harbor)
        registry = await start(SERVE)

        await harness.pull(f"{registry.host}/team/app:v1", mirrors=(f"{mirror.url}/hub/proxy",))

        assert registry.requests == []
        assert mirror.requests[0].path == "/v2/hub/proxy/team/app/manifests/v1"

    async def test_a_mirror_path_may_precede_the_api_root(self, harness: Harness, start: Start) -> None:
        mirror = await start(
            lambda request: SERVE(request) if request.path.startswith("/repository/hub/v2/") else error(404)
        )
        registry = await start(SERVE)

        await harness.pull(f"{registry.host}/team/app:v1", mirrors=(f"{mirror.url}/repository/hub",))

        assert registry.requests == []
        assert len(mirror.requests) == len(IMAGE.blobs) + 2

    async def test_an_unreachable_mirror_is_tried_once_per_pull(self, harness: Harness, start: Start) -> None:
        registry = await start(SERVE)

        await harness.pull(f"{registry.host}/team/app:v1", mirrors=("http://127.0.0.1:1",))

        assert harness.progress.skipped == ["127.0.0.1:1"]

    async def test_corrupt_data_from_a_mirror_is_fetched_again(self, harness: Harness, start: Start) -> None:
        registry = await start(SERVE)
        wrong = bytes(LAYER.size)
        mirror = await start(lambda request: part_of(wrong, request) if is_layer(request) else SERVE(request))

        await harness.pull(f"{registry.host}/team/app:v1", mirrors=(mirror.url,))

        assert harness.holds(LAYER.digest)
        assert [request.path for request in registry.requests] == [f"/v2/team/app/blobs/{LAYER.digest}"]

    async def test_the_registry_continues_a_download_that_a_mirror_abandons(
        self, harness: Harness, start: Start
    ) -> None:
        registry = await start(SERVE)

        def script(request: Request) -> Response:
            if is_layer(request):
                return replace(SERVE(request), cut_after=0 if "range" in request.headers else 600_000)
            return SERVE(request)

        mirror = await start(script)

        await harness.pull(f"{registry.host}/team/app:v1", mirrors=(mirror.url,))

        assert [request.headers["range"] for request in registry.requests] == ["bytes=600000-"]


@pytest.mark.parametrize("proxy", [None, "http", "socks5"])
async def test_a_request_that_is_cancelled_during_a_handshake_closes_its_connection(monkeypatch, proxy):
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    host = f"127.0.0.1:{listener.socket.getsockname()[1]}"
    monkeypatch.setenv("HTTPS_PROXY", f"{proxy}://{host}" if proxy else "")
    url = "https://registry.example/" if proxy else f"https://{host}/"
    clients = transport.Clients(ClientConfig())

    async with listener, trio.open_nursery() as nursery:
        nursery.start_soon(transport.send, clients, clients.build_request("GET", url, headers={}))
        server = await listener.accept()
        if (await server.receive_some()).startswith(b"CONNECT"):
            await server.send_all(b"HTTP/1.1 200 OK\r\n\r\n")
            await server.receive_some()
        nursery.cancel_scope.cancel()
    await clients.aclose()

    async with server:
        with trio.fail_after(WAIT_TIMEOUT):
            assert await server.receive_some() == b""


class TestProxies:
    async def test_the_environment_proxy_is_used_except_for_loopback(
        self, harness: Harness, start: Start, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        proxy = await start(SERVE)
        registry = await start(SERVE)
        monkeypatch.setenv("HTTP_PROXY", proxy.url)

        await harness.pull("registry.example:5000/team/app:v1", plain_http=True)
        await harness.pull(f"{registry.host}/team/app:v1")

        assert {request.headers["host"] for request in proxy.requests} == {"registry.example:5000"}
        assert [request.path for request in registry.requests] == ["/v2/team/app/manifests/v1"]

    @pytest.mark.parametrize("scheme", ["socks5", "socks5h"])
    async def test_a_socks_proxy_is_used(
        self,
        harness: Harness,
        start: Start,
        nursery: trio.Nursery,
        monkeypatch: pytest.MonkeyPatch,
        scheme: str,
    ) -> None:
        registry = await start(SERVE)
        proxy = SocksProxy(registry.port)
        await nursery.start(proxy.run)
        monkeypatch.setenv("ALL_PROXY", f"{scheme}://127.0.0.1:{proxy.port}")

        await harness.pull("registry.example:5000/team/app:v1", plain_http=True)

        assert set(proxy.requests) == {"registry.example"}

    async def test_cidr_ranges_in_no_proxy_are_accepted(
        self, harness: Harness, start: Start, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        proxy = await start(SERVE)
        monkeypatch.setenv("HTTP_PROXY", proxy.url)
        monkeypatch.setenv("NO_PROXY", "localhost,10.0.0.0/8,fd00::/8,.svc")

        await harness.pull("registry.example:5000/team/app:v1", plain_http=True)

        assert {request.headers["host"] for request in proxy.requests} == {"registry.example:5000"}

    async def test_every_127_address_counts_as_loopback(
        self, harness: Harness, start: Start, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        proxy = await start(SERVE)
        mirror = ScriptedRegistry(SERVE, address="127.29.1.2")
        await nursery.start(mirror.run)
        monkeypatch.setenv("HTTP_PROXY", proxy.url)

        await harness.pull("registry.example:5000/team/app:v1", mirrors=(mirror.url,), plain_http=True)

        assert proxy.requests == []
        assert harness.progress.by_source.keys() == {mirror.host}

    @pytest.mark.parametrize("proxy", ["socks4://127.0.0.1:1", "ftp://127.0.0.1:1"])
    async def test_an_unusable_proxy_is_a_config_error(
        self, harness: Harness, monkeypatch: pytest.MonkeyPatch, proxy: str
    ) -> None:
        monkeypatch.setenv("HTTP_PROXY", proxy)

        with pytest.raises(ConfigError, match="HTTP_PROXY"):
            await harness.pull("registry.example:5000/team/app:v1", plain_http=True)
