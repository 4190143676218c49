import base64
import json
import stat
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from urllib.parse import parse_qsl

import pytest
import trio

from integration.client.conftest import Harness, Start
from integration.client.scripted import Request, Response, Script, ScriptedRegistry, error, serving
from lab import images
from spegel_gossip.client.credentials import Anonymous, CredentialChain, DockerConfig, GivenCredentials, Login
from spegel_gossip.client.errors import (
    CredentialsError,
    DeniedError,
    RegistryProtocolError,
    TransientError,
)

IMAGE = images.image(3, [0, 200_000])
SERVE = serving(IMAGE)


def token_server(request: Request) -> Response:
    return Response(body=json.dumps({"token": "good.token", "expires_in": 300}).encode())


def behind_tokens(realm: str, *, current: Callable[[], str] = lambda: "good.token") -> Script:
    def script(request: Request) -> Response:
        if request.headers.get("authorization") == f"Bearer {current()}":
            return SERVE(request)
        challenge = f'Bearer realm="{realm}",service="test.registry",scope="repository:team/app:pull"'
        return error(401, "UNAUTHORIZED", WWW_Authenticate=challenge)

    return script


def behind_basic(request: Request) -> Response:
    if request.headers.get("authorization") == Login("ann", "s:cret").basic:
        return SERVE(request)
    return error(401, "UNAUTHORIZED", WWW_Authenticate='Basic realm="here"')


def given(registry: ScriptedRegistry, credentials: Login) -> GivenCredentials:
    return GivenCredentials(registry.host, credentials, Anonymous())


async def test_an_anonymous_token_is_fetched_once_for_all_requests(harness: Harness, start: Start) -> None:
    tokens = await start(token_server)
    registry = await start(behind_tokens(f"{tokens.url}/token"))

    await harness.pull(f"{registry.host}/team/app:v1")

    (request,) = tokens.requests
    assert request.query == [("service", "test.registry"), ("scope", "repository:team/app:pull")]
    assert "authorization" not in request.headers


async def test_credentials_go_to_the_token_server_and_not_to_the_registry(
    harness: Harness, start: Start
) -> None:
    tokens = await start(token_server)
    registry = await start(behind_tokens(f"{tokens.url}/token"))
    credentials = Login("ann", "s:cret")
    harness.credentials = given(registry, credentials)

    await harness.pull(f"{registry.host}/team/app:v1")

    assert tokens.requests[0].headers["authorization"] == credentials.basic
    assert ("account", "ann") in tokens.requests[0].query
    sent = {request.headers.get("authorization") for request in registry.requests}
    assert sent == {None, "Bearer good.token"}


async def test_an_identity_token_is_posted(harness: Harness, start: Start) -> None:
    tokens = await start(token_server)
    registry = await start(behind_tokens(f"{tokens.url}/token"))
    harness.credentials = given(registry, Login("", "", "refresh"))

    await harness.pull(f"{registry.host}/team/app:v1")

    (request,) = tokens.requests
    form = dict(parse_qsl(request.body.decode()))
    assert (request.method, form["grant_type"], form["refresh_token"]) == ("POST", "refresh_token", "refresh")
    assert form["scope"] == "repository:team/app:pull"


async def test_a_token_that_expires_early_is_renewed(harness: Harness, start: Start) -> None:
    given_out: list[str] = []

    def tokens(request: Request) -> Response:
        given_out.append(f"token{len(given_out)}")
        return Response(body=json.dumps({"access_token": given_out[-1]}).encode())

    token_registry = await start(tokens)

    def script(request: Request) -> Response:
        if "/blobs/" in request.path and len(given_out) == 1:
            return error(401, WWW_Authenticate=f'Bearer realm="{token_registry.url}/"')
        return behind_tokens(
            f"{token_registry.url}/", current=lambda: given_out[-1] if given_out else "none"
        )(request)

    registry = await start(script)

    await harness.pull(f"{registry.host}/team/app:v1")

    assert given_out == ["token0", "token1"]


async def test_basic_credentials_are_sent_when_asked_for(harness: Harness, start: Start) -> None:
    registry = await start(behind_basic)
    harness.credentials = given(registry, Login("ann", "s:cret"))

    await harness.pull(f"{registry.host}/team/app:v1")

    assert "authorization" not in registry.requests[0].headers


@pytest.mark.parametrize("credentials", [None, Login("ann", "wrong")])
async def test_missing_or_wrong_credentials_fail_the_pull(
    harness: Harness, start: Start, credentials: Login | None
) -> None:
    registry = await start(behind_basic)
    if credentials is not None:
        harness.credentials = given(registry, credentials)

    with pytest.raises(DeniedError, match="log"):
        await harness.pull(f"{registry.host}/team/app:v1")

    assert len(registry.requests) <= 2


async def test_rejection_by_the_token_server_fails_the_pull(harness: Harness, start: Start) -> None:
    tokens = await start(lambda request: error(401))
    registry = await start(behind_tokens(f"{tokens.url}/token"))
    harness.credentials = given(registry, Login("ann", "wrong"))

    with pytest.raises(DeniedError, match="ann"):
        await harness.pull(f"{registry.host}/team/app:v1")


@pytest.mark.parametrize(
    "answer",
    [b"", b"[]", b"{}", b'{"token": 5}', b'{"token": "a\\r\\nX-Evil: 1"}', b'{"token": ""}', b"x" * 300_000],
)
async def test_an_invalid_token_is_rejected(harness: Harness, start: Start, answer: bytes) -> None:
    tokens = await start(lambda request: Response(body=answer))
    registry = await start(behind_tokens(f"{tokens.url}/token"))

    with pytest.raises(RegistryProtocolError):
        await harness.pull(f"{registry.host}/team/app:v1")


@pytest.mark.parametrize(
    "realm", ["", "token", "ftp://x/", "http://[", "http://u:p@127.0.0.1/", "file:///etc/passwd"]
)
async def test_an_invalid_realm_url_is_rejected(harness: Harness, start: Start, realm: str) -> None:
    registry = await start(behind_tokens(realm))

    with pytest.raises(RegistryProtocolError, match=r"token server|no such host"):
        await harness.pull(f"{registry.host}/team/app:v1")


async def test_credentials_are_not_forwarded_on_a_redirect_to_another_host(
    harness: Harness, start: Start
) -> None:
    storage = await start(SERVE)
    tokens = await start(token_server)
    inner = behind_tokens(f"{tokens.url}/token")

    def script(request: Request) -> Response:
        response = inner(request)
        if response.status < 300 and "/blobs/" in request.path:
            return Response(307, {"Location": f"{storage.url}{request.path}?signature=x"})
        return response

    registry = await start(script)

    await harness.pull(f"{registry.host}/team/app:v1")

    assert len(storage.requests) == len(IMAGE.blobs)
    assert not [request for request in storage.requests if "authorization" in request.headers]


async def test_each_registry_in_a_redirect_gets_only_its_own_credentials(
    harness: Harness, start: Start
) -> None:
    tokens = await start(token_server)
    behind = behind_tokens(f"{tokens.url}/token")
    other = await start(behind)

    def vanity(request: Request) -> Response:
        if request.headers.get("authorization") != Login("ann", "first").basic:
            return error(401, WWW_Authenticate='Basic realm="here"')
        return Response(307, {"Location": f"{other.url}{request.path.replace('/my/', '/team/')}"})

    registry = await start(vanity)
    second = GivenCredentials(other.host, Login("ann", "second"), Anonymous())
    harness.credentials = GivenCredentials(registry.host, Login("ann", "first"), second)

    await harness.pull(f"{registry.host}/my/app:v1")

    assert {request.headers.get("authorization") for request in other.requests} == {None, "Bearer good.token"}
    (request,) = tokens.requests
    assert request.headers["authorization"] == Login("ann", "second").basic
    assert [value for name, value in request.query if name == "scope"] == ["repository:team/app:pull"]


async def test_unreadable_credentials_do_not_block_public_images(
    harness: Harness, start: Start, tmp_path: Path
) -> None:
    tokens = await start(token_server)
    registry = await start(behind_tokens(f"{tokens.url}/token"))
    closed = await start(behind_basic)
    path = tmp_path / "config.json"
    path.write_text('{"credsStore": "gone"}')
    harness.credentials = DockerConfig(path)

    await harness.pull(f"{registry.host}/team/app:v1")

    assert "authorization" not in tokens.requests[0].headers
    (response,) = harness.notices
    assert "docker-credential-gone" in response
    with pytest.raises(DeniedError, match="docker-credential-gone"):
        await harness.pull(f"{closed.host}/team/app:v1")


@pytest.mark.parametrize(
    ("section", "entry"),
    [
        ("auths", {"auth": "no base64 s:cret"}),
        ("auths", {"auth": base64.b64encode(b"s:cret".replace(b":", b"")).decode()}),
        ("auths", {"auth": 5}),
        ("auths", {"password": "s:cret"}),
        ("auths", "s:cret"),
        ("credHelpers", "gone"),
        ("credHelpers", ["gone"]),
    ],
)
async def test_unusable_credentials_are_reported_before_falling_back(
    harness: Harness, start: Start, tmp_path: Path, section: str, entry: object
) -> None:
    registry = await start(behind_basic)
    path, key = tmp_path / "config.json", f"{registry.host}/team"
    whole = {registry.host: {"username": "ann", "password": "s:cret"}}
    content: dict[str, dict[str, object]] = {"auths": {**whole}}
    content.setdefault(section, {})[key] = entry
    path.write_text(json.dumps(content))
    harness.credentials = DockerConfig(path)

    await harness.pull(f"{registry.host}/team/app:v1")

    (response,) = harness.notices
    assert str(path) in response
    assert f'"{key}"' in response
    assert "continuing with other credentials" in response
    assert "cret" not in response


@pytest.mark.parametrize("entry", [{}, {"auth": "", "email": "ann@test"}, None])
async def test_a_placeholder_entry_for_a_helper_causes_no_warning(tmp_path: Path, entry: object) -> None:
    path = tmp_path / "config.json"
    whole = {"username": "ann", "password": "p"}
    path.write_text(json.dumps({"auths": {"r.example/team": entry, "r.example": whole}}))

    found = await DockerConfig(path).credentials_for_repository("r.example", "team/app")

    assert found is not None
    assert (found.username, found.troubles) == ("ann", ())


@pytest.mark.usefixtures("virtual_time")
async def test_a_slow_token_server_is_reported_and_times_out(harness: Harness, start: Start) -> None:
    tokens = await start(lambda request: replace(token_server(request), pause=0.05))
    registry = await start(behind_tokens(f"{tokens.url}/token"))
    harness.config = replace(harness.config, step_timeout=0.5, patient_for=0.1)

    with pytest.raises(TransientError, match=f"a token from {tokens.host}"):
        await harness.pull(f"{registry.host}/team/app:v1")

    assert f"still waiting for a token from {tokens.host}" in harness.notices


async def test_a_redirect_keeps_the_range_header(harness: Harness, start: Start) -> None:
    layer = IMAGE.blobs[-1]

    def store(request: Request) -> Response:
        return replace(SERVE(request), cut_after=150_000)

    storage = await start(store)

    def script(request: Request) -> Response:
        if "/blobs/" in request.path:
            return Response(307, {"Location": f"{storage.url}{request.path}"})
        return SERVE(request)

    registry = await start(script)

    await harness.pull(f"{registry.host}/team/app:v1")

    assert storage.requests_for(layer.digest)[-1].headers["range"] == "bytes=150000-"


async def test_a_redirect_loop_fails(harness: Harness, start: Start) -> None:
    registry = await start(lambda request: Response(302, {"Location": request.target}))

    with pytest.raises(RegistryProtocolError, match="too many redirects"):
        await harness.pull(f"{registry.host}/team/app:v1")


class TestDockerConfig:
    async def found(self, path: Path, content: object, registry: str) -> Login | None:
        path.write_text(json.dumps(content))  # noqa: ASYNC240 - a few bytes
        return await DockerConfig(path).credentials_for(registry)

    @pytest.mark.parametrize(
        ("key", "registry"),
        [
            ("https://index.docker.io/v1/", "docker.io"),
            ("docker.io", "docker.io"),
            ("ghcr.io", "ghcr.io"),
            ("https://ghcr.io", "ghcr.io"),
            ("https://Registry.example:5000/v2/", "registry.example:5000"),
        ],
    )
    async def test_credentials_match_any_spelling_of_their_registry(
        self, tmp_path: Path, key: str, registry: str
    ) -> None:
        auth = base64.b64encode(b"ann:s:cret").decode()

        found = await self.found(
            tmp_path / "config.json", {"auths": {"http://[": {}, key: {"auth": auth}}}, registry
        )

        assert found == Login("ann", "s:cret")

    async def test_credentials_apply_only_to_their_own_registry(self, tmp_path: Path) -> None:
        content = {
            "auths": {"ghcr.io": {"username": "a", "password": "b"}, "quay.io/team": {"username": "c"}}
        }

        assert await self.found(tmp_path / "config.json", content, "quay.io") is None

    @pytest.mark.parametrize(
        ("repository", "user"),
        [
            ("team/app", "team"),
            ("team/app/deep", "deep"),
            ("teams/app", "all"),
            ("other", "all"),
            ("", "all"),
        ],
    )
    async def test_the_longest_matching_path_wins(self, tmp_path: Path, repository: str, user: str) -> None:
        keys = {"r.example": "all", "https://r.example/team": "team", "r.example/team/app/deep/": "deep"}
        content = {"auths": {key: {"username": name, "password": "p"} for key, name in keys.items()}}
        path = tmp_path / "config.json"
        path.write_text(json.dumps(content))

        found = await DockerConfig(path).credentials_for_repository("r.example", repository)

        assert found == Login(user, "p")

    @pytest.mark.parametrize(
        ("registry", "is_found"),
        [("a.r.example", True), ("r.example", False), ("a.b.r.example", False), ("a.r.example:5000", False)],
    )
    async def test_a_wildcard_matches_one_dns_label(
        self, tmp_path: Path, registry: str, is_found: bool
    ) -> None:
        content = {"auths": {"*.r.example": {"username": "ann", "password": "p"}}}

        assert (await self.found(tmp_path / "config.json", content, registry) is not None) is is_found

    async def test_the_older_form_without_auths_is_read_too(self, tmp_path: Path) -> None:
        auth = base64.b64encode(b"ann:p").decode()

        found = await self.found(
            tmp_path / "config.json", {"ghcr.io": {"auth": auth, "email": "a@b"}}, "ghcr.io"
        )

        assert found == Login("ann", "p")

    async def test_the_first_file_with_credentials_wins(self, tmp_path: Path) -> None:
        (tmp_path / "docker.json").write_text('{"credsStore": "gone"}')
        (tmp_path / "podman.json").write_text('{"auths": {"quay.io": {"username": "ann", "password": "p"}}}')
        chain = CredentialChain([DockerConfig(tmp_path / name) for name in ("docker.json", "podman.json")])

        assert await chain.credentials_for("quay.io") == Login("ann", "p")
        with pytest.raises(CredentialsError, match="docker-credential-gone"):
            await chain.credentials_for("ghcr.io")

    async def test_line_breaks_from_base64_and_echo_are_ignored(self, tmp_path: Path) -> None:
        secret = "x" * 100
        auth = base64.encodebytes(f"ann:{secret}\n".encode()).decode().replace("\n", "\r\n")

        found = await self.found(tmp_path / "config.json", {"auths": {"ghcr.io": {"auth": auth}}}, "ghcr.io")
        pasted = f'{{"auths": {{"ghcr.io": {{"auth": "{auth}"}}}}}}'
        (tmp_path / "pasted.json").write_bytes(pasted.encode("utf-16"))

        assert found == Login("ann", secret)
        assert await DockerConfig(tmp_path / "pasted.json").credentials_for("ghcr.io") == found

    async def test_file_credentials_are_used_if_the_helper_is_missing(self, tmp_path: Path) -> None:
        content = {"credsStore": "gone", "auths": {"ghcr.io": {"username": "ann", "password": "p"}}}

        assert await self.found(tmp_path / "config.json", content, "ghcr.io") == Login("ann", "p")

    async def test_an_identity_token_is_read(self, tmp_path: Path) -> None:
        content = {"auths": {"ghcr.io": {"identitytoken": "t"}}}

        assert await self.found(tmp_path / "config.json", content, "ghcr.io") == Login(
            identity_token="t"  # noqa: S106 - no secret
        )

    async def test_a_missing_or_empty_file_has_no_credentials(self, tmp_path: Path) -> None:
        (tmp_path / "empty.json").write_text("\n")
        for name in ("config.json", "empty.json"):
            assert await DockerConfig(tmp_path / name).credentials_for("ghcr.io") is None

    @pytest.mark.parametrize("text", ["[]", "{", '{"auths": {"ghcr.io": {"auth": "!"}}}'])
    async def test_a_malformed_file_is_reported(self, tmp_path: Path, text: str) -> None:
        path = tmp_path / "config.json"
        await trio.Path(path).write_text(text)

        with pytest.raises(CredentialsError, match=r"config\.json"):
            await DockerConfig(path).credentials_for("ghcr.io")

    @pytest.fixture
    def helper(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
        program = tmp_path / "docker-credential-test"
        program.write_text(
            "#!/bin/sh\nread -r server\ncase $server in\n"
            'https://index.docker.io/v1/) echo \'{"Username":"ann","Secret":"hub"}\';;\n'
            'sso.example) echo \'{"Username":"<token>","Secret":"refresh"}\';;\n'
            "odd.example) echo nonsense;;\nlist.example) echo '[]';;\nbroken.example) exit 3;;\n"
            "*) echo credentials not found in native keychain; exit 1;;\nesac\n"
        )
        program.chmod(program.stat().st_mode | stat.S_IXUSR)
        monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
        return tmp_path / "config.json"

    @pytest.mark.parametrize(
        ("registry", "expected"),
        [
            ("docker.io", Login("ann", "hub")),
            ("sso.example", Login("", "", "refresh")),
            ("other.example", None),
        ],
    )
    async def test_a_credential_helper_is_run(
        self, helper: Path, registry: str, expected: Login | None
    ) -> None:
        assert await self.found(helper, {"credsStore": "test"}, registry) == expected

    @pytest.mark.parametrize("registry", ["odd.example", "list.example", "broken.example"])
    async def test_a_failing_helper_is_reported(self, helper: Path, registry: str) -> None:
        with pytest.raises(CredentialsError, match="docker-credential-test"):
            await self.found(helper, {"credHelpers": {registry: "test"}}, registry)

    @pytest.mark.parametrize("name", ["missing", "../../bin/sh"])
    async def test_a_helper_that_cannot_be_run_is_reported(self, helper: Path, name: str) -> None:
        with pytest.raises(CredentialsError, match=r"helper|docker-credential"):
            await self.found(helper, {"credsStore": name}, "ghcr.io")

    def test_secrets_are_hidden_from_repr(self) -> None:
        shown = repr(Login("ann", "s:cret", "identity", "registry"))

        assert "ann" in shown
        assert not any(secret in shown for secret in ("s:cret", "identity'", "'registry'"))


@pytest.mark.parametrize("lifetime", [10**400, -(10**400), float("nan")], ids=["huge", "negative", "nan"])
async def test_a_token_with_an_out_of_range_lifetime_is_cached(
    lifetime: float, harness: Harness, start: Start
) -> None:
    body = json.dumps({"token": "good.token", "expires_in": lifetime}).encode()
    tokens = await start(lambda _: Response(body=body))
    registry = await start(behind_tokens(f"{tokens.url}/token"))

    await harness.pull(f"{registry.host}/team/app:v1")

    assert len(tokens.requests) == 1
