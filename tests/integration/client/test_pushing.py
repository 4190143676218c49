import hashlib
import json
import re
from collections.abc import Sequence
from dataclasses import replace

import pytest

from integration.client.conftest import Harness, Start
from integration.client.scripted import Request, Response, TlsRegistry, error, part_of, serving
from lab import images
from spegel_gossip.client.errors import (
    DeniedError,
    IncompleteImageError,
    RegistryProtocolError,
    TransientError,
)
from spegel_gossip.client.progress import Outcome
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import Platform

IMAGE = images.image(11, [0, 250_000])
LAYER = IMAGE.blobs[-1]
LAYER_BYTES = b"".join(LAYER.chunks())
UPLOADS = "/v2/team/app/blobs/uploads/"


class Upstream:
    """A registry script that accepts pushes, with faults that a test can inject."""

    def __init__(self) -> None:
        self.blobs: dict[str, bytes] = {}
        self.manifests: dict[str, bytes] = {}
        self.uploads: dict[str, bytearray] = {}
        self.takes_whole = True
        self.mounts: Sequence[str] = ()
        self.faults: list[Response] = []
        """Responses to inject, in reverse order, for PATCH and PUT requests that have a body."""

    def __call__(self, request: Request) -> Response:
        if "/manifests/" in request.path:
            return self._manifest(request)
        if request.path == UPLOADS:
            return self._begin(request)
        if request.path.startswith("/upload/"):
            return self._upload(request)
        return Response() if request.path.rpartition("/")[2] in self.blobs else error(404)

    def _manifest(self, request: Request) -> Response:
        reference = request.path.rpartition("/")[2]
        if request.method == "PUT":
            self.manifests[reference] = request.body
            return Response(201)
        content = self.manifests.get(reference)
        if content is None:
            return error(404)
        return Response(200, {"Docker-Content-Digest": str(Digest.of(content))}, content)

    def _begin(self, request: Request) -> Response:
        query = dict(request.query)
        if query.get("from", "") in self.mounts:
            self.blobs[query["mount"]] = b""
            return Response(201)
        number = str(len(self.uploads))
        self.uploads[number] = bytearray()
        return Response(202, {"Location": f"/upload/{number}?state=a%2Fb"})

    def _upload(self, request: Request) -> Response:
        number = request.path.rpartition("/")[2]
        assert ("state", "a/b") in request.query
        held = self.uploads[number]
        where = {"Location": f"/upload/{number}?state=a%2Fb", "Range": f"0-{max(0, len(held) - 1)}"}
        if request.method == "GET":
            return Response(204, where)
        if request.body and self.faults:
            return self.faults.pop()
        if request.method == "PATCH":
            match = re.fullmatch(r"([0-9]+)-([0-9]+)", request.headers["content-range"])
            assert match is not None
            assert int(match[1]) == len(held)
            held += request.body
            return Response(202, where)
        if request.body and not self.takes_whole:
            return error(413)
        held += request.body
        digest = dict(request.query)["digest"]
        if not Digest.parse(digest).matches(bytes(held)):
            return error(400, "DIGEST_INVALID")
        self.blobs[digest] = bytes(held)
        return Response(201)


@pytest.fixture
async def filled(harness: Harness, start: Start) -> Harness:
    registry = await start(serving(IMAGE))
    await harness.pull(f"{registry.host}/team/app:v1")
    harness.progress.by_source.clear()
    return harness


async def test_a_corrupt_local_layer_is_not_blamed_on_the_registry(filled: Harness, start: Start) -> None:
    registry = await start(Upstream())
    path = filled.root / "blobs" / LAYER.digest.replace(":", "/")
    path.chmod(0o644)
    path.write_bytes(LAYER_BYTES[:-1] + b"x")
    path.chmod(0o444)

    with pytest.raises(IncompleteImageError, match=f"{LAYER.digest} in the layout is damaged"):
        await filled.push(IMAGE.root.digest, f"{registry.host}/team/app:v2")


async def test_a_push_uploads_the_whole_image_and_nothing_twice(filled: Harness, start: Start) -> None:
    upstream = Upstream()
    registry = await start(upstream)

    await filled.push(IMAGE.root.digest, f"{registry.host}/team/app:v2")

    assert upstream.blobs == {blob.digest: b"".join(blob.chunks()) for blob in IMAGE.blobs}
    assert set(upstream.manifests) == {"v2"}
    registry.requests.clear()
    await filled.push(IMAGE.root.digest, f"{registry.host}/team/app:v2")
    assert {request.method for request in registry.requests} == {"HEAD"}
    assert set(filled.progress.outcomes.values()) == {Outcome.HELD}


@pytest.mark.parametrize(("mounts", "outcome"), [(["team/app"], Outcome.HELD), ([], Outcome.MOVED)])
async def test_a_blob_store_without_tls_stops_a_pull_but_no_push(
    filled, start, nursery, tmp_path, mounts, outcome
):
    upstream, store = Upstream(), await start(serving(IMAGE))

    def script(request):
        if request.path.rpartition("/")[2] in upstream.blobs:
            return Response(307, {"Location": f"{store.url}/bucket/data?signature=secret"})
        return upstream(request)

    await nursery.start((registry := TlsRegistry(script)).run)
    await filled.push(IMAGE.root.digest, f"{registry.host}/team/app:v1")
    upstream.mounts = mounts

    await filled.push(IMAGE.root.digest, f"{registry.host}/team/app:v2")

    assert set(upstream.manifests) == {"v1", "v2"}
    assert filled.progress.outcomes[Digest.parse(LAYER.digest)] is outcome
    await (empty := Harness(tmp_path / "empty")).writer.create()
    with pytest.raises(RegistryProtocolError, match=f"blob store {store.host} without TLS") as refusal:
        await empty.pull(f"{registry.host}/team/app:v2")
    assert not re.search("proxy|secret", str(refusal.value))
    assert not store.requests


async def test_a_rejected_large_body_is_uploaded_in_chunks(filled: Harness, start: Start) -> None:
    upstream = Upstream()
    upstream.takes_whole = False
    registry = await start(upstream)

    await filled.push(IMAGE.root.digest, f"{registry.host}/team/app:v2")

    assert upstream.blobs[LAYER.digest] == LAYER_BYTES
    parts = [len(request.body) for request in registry.requests if request.method == "PATCH"]
    assert max(parts) == filled.config.chunk_bytes


@pytest.mark.parametrize("cuts", [1, 3])
async def test_an_interrupted_push_succeeds_without_chunk_support(
    filled: Harness, start: Start, cuts: int
) -> None:
    upstream = Upstream()
    cut = [error(502)] * cuts

    def script(request: Request) -> Response:
        if request.method == "PATCH" and not request.headers["content-range"].startswith("0-"):
            return error(416)
        if request.method == "PUT" and len(request.body) == LAYER.size and cut:
            return cut.pop()
        return upstream(request)

    registry = await start(script)

    await filled.push(IMAGE.root.digest, f"{registry.host}/team/app:v2")

    assert upstream.blobs[LAYER.digest] == LAYER_BYTES
    assert set(upstream.manifests) == {"v2"}


async def test_a_chunked_upload_resumes_at_the_registrys_offset(filled: Harness, start: Start) -> None:
    upstream = Upstream()
    upstream.takes_whole = False
    registry = await start(upstream)
    failing = [3]

    def script(request: Request) -> Response:
        if request.method == "PATCH" and len(request.body) == 50_000 and failing[0]:
            failing[0] -= 1
            return error(502)
        return upstream(request)

    registry.script = script

    await filled.push(IMAGE.root.digest, f"{registry.host}/team/app:v2")

    assert upstream.blobs[LAYER.digest] == LAYER_BYTES
    large = [
        request for request in registry.requests if request.method == "PATCH" and len(request.body) == 100_000
    ]
    assert len(large) == 2


@pytest.mark.parametrize("status", [200, 201, 204])
async def test_any_success_status_continues_an_upload(filled: Harness, start: Start, status: int) -> None:
    upstream = Upstream()
    upstream.takes_whole = False

    def script(request: Request) -> Response:
        response = upstream(request)
        return replace(response, status=status) if response.status == 202 else response

    registry = await start(script)

    await filled.push(IMAGE.root.digest, f"{registry.host}/team/app:v2")

    assert upstream.blobs[LAYER.digest] == LAYER_BYTES


async def test_an_expired_upload_session_restarts(filled: Harness, start: Start) -> None:
    upstream = Upstream()
    upstream.takes_whole = False
    registry = await start(upstream)
    forgotten: list[str] = []

    def script(request: Request) -> Response:
        number = request.path.rpartition("/")[2]
        if request.method == "PATCH" and len(request.body) == 50_000 and not forgotten:
            forgotten.append(number)
            return error(500)
        if request.path.startswith("/upload/") and number in forgotten:
            return error(404, "BLOB_UPLOAD_UNKNOWN")
        return upstream(request)

    registry.script = script

    await filled.push(IMAGE.root.digest, f"{registry.host}/team/app:v2")

    assert upstream.blobs[LAYER.digest] == LAYER_BYTES


async def test_a_blob_of_another_repository_is_mounted(filled: Harness, start: Start) -> None:
    upstream = Upstream()
    upstream.mounts = ["team/base"]
    registry = await start(upstream)

    await filled.push(IMAGE.root.digest, f"{registry.host}/team/app:v2", mount_from=("team/base",))

    assert filled.progress.outcomes[Digest.parse(LAYER.digest)] is Outcome.MOUNTED
    assert upstream.uploads == {}


async def test_a_declined_mount_becomes_an_upload(filled: Harness, start: Start) -> None:
    upstream = Upstream()
    registry = await start(upstream)

    def script(request: Request) -> Response:
        return error(403) if ("from", "team/secret") in request.query else upstream(request)

    registry.script = script

    await filled.push(
        IMAGE.root.digest, f"{registry.host}/team/app:v2", mount_from=("team/secret", "team/other")
    )

    assert upstream.blobs[LAYER.digest] == LAYER_BYTES


async def test_a_rejected_push_reports_the_registrys_reason(filled: Harness, start: Start) -> None:
    registry = await start(lambda request: error(404) if request.method == "HEAD" else error(403, "DENIED"))

    with pytest.raises(DeniedError, match="denied"):
        await filled.push(IMAGE.root.digest, f"{registry.host}/team/app:v2")


async def test_retries_are_limited(filled: Harness, start: Start) -> None:
    upstream = Upstream()
    upstream.faults = [error(500)] * 1000
    registry = await start(upstream)

    with pytest.raises(TransientError, match="500"):
        await filled.push(IMAGE.root.digest, f"{registry.host}/team/app:v2")

    assert upstream.manifests == {}


async def test_empty_and_sha512_layers_round_trip(harness: Harness, start: Start) -> None:
    contents = [b"{}", b"", b"a layer"]
    config, empty, other = (
        f"{name}:{hashlib.new(name, content).hexdigest()}"
        for name, content in zip(("sha256", "sha256", "sha512"), contents, strict=True)
    )
    blobs = dict(zip((config, empty, other), contents, strict=True))
    described = [{"digest": digest, "size": len(content)} for digest, content in blobs.items()]
    manifest = json.dumps({"schemaVersion": 2, "config": described[0], "layers": described[1:]}).encode()
    source = await start(
        lambda request: part_of(blobs.get(request.path.rpartition("/")[2], manifest), request)
    )
    upstream = Upstream()
    registry = await start(upstream)

    target = await harness.pull(f"{source.host}/team/app:v1")
    await harness.push(str(target.digest), f"{registry.host}/team/app:v1")

    assert upstream.blobs == blobs
    assert upstream.manifests == {"v1": manifest}


class TestReferrers:
    """Manifests, such as signatures, that refer to an image in their `subject`."""

    SUBJECT = Digest.parse(images.image(13).root.digest)
    TAG = f"sha256-{SUBJECT.hex}"

    async def put(self, harness: Harness, start: Start, number: int) -> str:
        made = images.artifact(number)
        document = json.loads(b"".join(made.root.chunks()))
        document["subject"] = {"mediaType": images.MANIFEST, "digest": str(self.SUBJECT), "size": 1}
        document["annotations"] = {"number": str(number)}
        root = images.Blob.of(images.MANIFEST, json.dumps(document).encode())
        registry = await start(serving(images.Artifact((root,), made.blobs)))
        await harness.pull(f"{registry.host}/team/signature:v1")
        return root.digest

    async def test_the_referrers_tag_is_written_without_a_referrers_api(
        self, harness: Harness, start: Start
    ) -> None:
        first, second = await self.put(harness, start, 1), await self.put(harness, start, 2)
        upstream = Upstream()
        registry = await start(upstream)

        for root in (first, second, first):
            await harness.push(root, f"{registry.host}/team/app@{root}")

        listed = json.loads(upstream.manifests[self.TAG])["manifests"]
        assert [entry["digest"] for entry in listed] == [first, second]
        assert listed[0]["artifactType"] == "application/vnd.example.thing"
        assert listed[1]["annotations"] == {"number": "2"}

    async def test_no_referrers_tag_is_written_with_a_referrers_api(
        self, harness: Harness, start: Start
    ) -> None:
        root = await self.put(harness, start, 1)
        upstream = Upstream()

        def script(request: Request) -> Response:
            response = upstream(request)
            return replace(response, headers={**response.headers, "OCI-Subject": str(self.SUBJECT)})

        registry = await start(script)

        await harness.push(root, f"{registry.host}/team/app:signature")

        assert set(upstream.manifests) == {"signature"}


class TestIndexes:
    INDEX = images.index(12)

    async def test_children_are_pushed_before_the_index(self, harness: Harness, start: Start) -> None:
        source = await start(serving(self.INDEX))
        await harness.pull(f"{source.host}/team/app:v1")
        upstream = Upstream()
        registry = await start(upstream)

        await harness.push(self.INDEX.root.digest, f"{registry.host}/team/app:v2")

        amd64, arm64, _root = self.INDEX.manifests
        assert set(upstream.manifests) == {amd64.digest, arm64.digest, "v2"}
        assert list(upstream.manifests)[-1] == "v2"

    @pytest.mark.parametrize("platform", [None, Platform("linux", "arm64")])
    async def test_the_only_stored_platform_is_pushed_without_the_index(
        self, harness: Harness, start: Start, platform: Platform | None
    ) -> None:
        source = await start(serving(self.INDEX))
        await harness.pull(f"{source.host}/team/app:v1", platform=Platform("linux", "arm64"))
        upstream = Upstream()
        registry = await start(upstream)

        target = await harness.push(self.INDEX.root.digest, f"{registry.host}/team/app:v2", platform=platform)

        assert str(target.digest) == self.INDEX.manifests[1].digest
        assert set(upstream.manifests) == {"v2"}
        assert [("linux/arm64" in response) for response in harness.notices] == (
            [True] if platform is None else []
        )

    async def test_an_incomplete_index_with_several_stored_platforms_is_rejected(
        self, harness: Harness, start: Start
    ) -> None:
        three = images.index(12, ["amd64", "arm64", "s390x"])
        source = await start(serving(three))
        for architecture in ("amd64", "arm64"):
            await harness.pull(f"{source.host}/team/app:v1", platform=Platform("linux", architecture))
        upstream = Upstream()
        registry = await start(upstream)

        with pytest.raises(IncompleteImageError, match="linux/s390x"):
            await harness.push(three.root.digest, f"{registry.host}/team/app:v2")

        assert upstream.manifests == {}


async def test_a_shared_manifest_is_pushed_before_every_index_that_lists_it(
    harness: Harness, start: Start
) -> None:
    def index_of(*children: images.Blob) -> images.Blob:
        entries = [child.descriptor() for child in children]
        document = {"schemaVersion": 2, "mediaType": images.INDEX, "manifests": entries}
        return images.Blob.of(images.INDEX, json.dumps(document).encode())

    nested = index_of(IMAGE.root)
    root = index_of(IMAGE.root, nested)
    source = await start(serving(images.Artifact((IMAGE.root, nested, root), IMAGE.blobs)))
    await harness.pull(f"{source.host}/team/app:v1")
    upstream = Upstream()
    registry = await start(upstream)

    await harness.push(root.digest, f"{registry.host}/team/app:v2")

    assert list(upstream.manifests) == [IMAGE.root.digest, nested.digest, "v2"]
