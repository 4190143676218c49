"""The client against docker-registry, and with skopeo in both directions; no root, no namespace."""

import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

import pytest

from lab import images
from lab.loopback import LoopbackRegistry
from lab.ports import free_port
from lab.process import Process, run, tail, wait_until

PROGRAM = [sys.executable, "-c", "from spegel_gossip.cli.main import main; main()"]

pytestmark = pytest.mark.skipif(
    shutil.which("docker-registry") is None or shutil.which("skopeo") is None,
    reason="needs docker-registry and skopeo",
)

IMAGE = images.image(41, [0, 300_000, 5_000_000])
INDEX = images.index(42)
DOCKER_MANIFEST = "application/vnd.docker.distribution.manifest.v2+json"
HTPASSWD_ANN = "ann:$2b$05$M77zg5rlBpgELUDnBcET4eRmDEVOqBv/G5gLTX3D8lrH63s9114/2"
"""The password is `secret` (bcrypt, its cheapest cost)."""


@pytest.fixture(autouse=True)
def clean_environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name in os.environ:
        if name.startswith("SPEGEL_GOSSIP_") or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path / "docker"))


@pytest.fixture
def registry(tmp_path: Path) -> Iterator[LoopbackRegistry]:
    with LoopbackRegistry(tmp_path) as registry:
        yield registry


def ours(*arguments: str | Path, code: int = 0, stdin: str = "") -> subprocess.CompletedProcess[str]:
    done = subprocess.run(
        [*PROGRAM, *map(str, arguments)],
        input=stdin,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == code, done.stdout + done.stderr
    return done


def blobs_of(layout: Path) -> set[str]:
    return {f"sha256:{path.name}" for path in (layout / "blobs" / "sha256").iterdir()}


def test_pull_and_push_preserve_the_image(registry: LoopbackRegistry, tmp_path: Path) -> None:
    layout = tmp_path / "images"
    reference = registry.push(IMAGE, "team/app", "v1")

    pulled = json.loads(ours("pull", reference, "--layout", layout, "--json").stdout)
    pushed = json.loads(ours("push", layout, f"{registry.host}/other/app:v2", "--json").stdout)
    again = json.loads(ours("push", layout, f"docker://{registry.host}/other/app:v2 ", "--json").stdout)

    total = sum(blob.size for blob in (*IMAGE.manifests, *IMAGE.blobs))
    assert pulled["digest"] == pushed["digest"] == IMAGE.root.digest
    assert (pulled["bytes"], pulled["sources"]) == (total, {registry.host: total})
    assert blobs_of(layout) == IMAGE.digests
    # The registry has the blobs in another repository, so they are mounted and not uploaded.
    assert {blob["outcome"] for blob in pushed["blobs"] if blob["role"] != "manifest"} == {"mounted"}
    assert again["bytes"] == 0


def test_a_push_to_an_empty_registry_sends_everything(registry: LoopbackRegistry, tmp_path: Path) -> None:
    layout = tmp_path / "images"
    ours("pull", registry.push(INDEX, "team/app", "v1"), "--all-platforms", "--layout", layout)
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()

    with LoopbackRegistry(elsewhere) as other:
        ours("push", layout, f"{other.host}/team/copy:v1")
        raw = run("skopeo", "inspect", "--raw", "--tls-verify=false", f"docker://{other.host}/team/copy:v1")

    assert raw.encode() == b"".join(INDEX.root.chunks())


def test_skopeo_reads_our_layout(registry: LoopbackRegistry, tmp_path: Path) -> None:
    layout, copy = tmp_path / "images", tmp_path / "copy"
    reference = registry.push(IMAGE, "team/app", "v1")
    ours("pull", reference, "--layout", layout)

    run("skopeo", "copy", "--preserve-digests", f"oci:{layout}:{reference}", f"dir:{copy}")

    assert (copy / "manifest.json").read_bytes() == b"".join(IMAGE.root.chunks())


def test_we_read_skopeos_layout(registry: LoopbackRegistry, tmp_path: Path) -> None:
    layout = tmp_path / "skopeo"
    reference = registry.push(INDEX, "team/app", "v1")
    source = f"docker://{reference}"
    run("skopeo", "copy", "--all", "--preserve-digests", "--src-tls-verify=false", source, f"oci:{layout}:v1")

    ours("push", layout, f"{registry.host}/from/skopeo:v1")

    raw = run("skopeo", "inspect", "--raw", "--tls-verify=false", f"docker://{registry.host}/from/skopeo:v1")
    assert raw.encode() == b"".join(INDEX.root.chunks())


def test_skopeo_and_our_client_can_pull_from_serve(registry: LoopbackRegistry, tmp_path: Path) -> None:
    layout = tmp_path / "images"
    ours("pull", registry.push(INDEX, "team/app", "v1"), "--all-platforms", "--layout", layout)
    ours("pull", registry.push(IMAGE, "team/other", "v1"), "--layout", layout)
    port = free_port()
    log = tmp_path / "serve.log"
    server = Process([*PROGRAM, "serve", str(layout), "--listen", f"127.0.0.1:{port}"], log=log)
    try:
        wait_until(lambda: "watching image layout" in tail(log), what="serve to begin", logs=[log])
        target = f"docker://127.0.0.1:{port}/team/app:v1"
        run(
            "skopeo",
            "copy",
            "--all",
            "--src-tls-verify=false",
            "--preserve-digests",
            target,
            f"dir:{tmp_path / 'c'}",
        )
        run("skopeo", "inspect", "--tls-verify=false", target.replace("app", "other"))
        listed = run("skopeo", "list-tags", "--tls-verify=false", target.removesuffix(":v1"))
        assert json.loads(listed)["Tags"] == ["v1"]
        mirror = ("--mirror", f"http://127.0.0.1:{port}")
        ours("pull", f"{registry.host}/team/app:v1", *mirror, "--layout", tmp_path / "mirrored")
        ours("pull", f"127.0.0.1:{port}/team/app:v1", "--layout", tmp_path / "direct")
        pushed = ours("push", layout, f"127.0.0.1:{port}/team/app:v1", "--image", INDEX.root.digest)
        assert "already there" in pushed.stdout
    finally:
        assert server.stop() == 0
    assert (tmp_path / "c" / "manifest.json").read_bytes() == b"".join(INDEX.root.chunks())
    assert INDEX.root.digest in blobs_of(tmp_path / "mirrored") & blobs_of(tmp_path / "direct")


@pytest.mark.parametrize("name", ["busybox:1.36", "busybox", "1.36"])
def test_an_image_is_served_under_the_name_that_skopeo_gave_it(
    registry: LoopbackRegistry, tmp_path: Path, name: str
) -> None:
    source = f"docker://{registry.push(IMAGE, 'team/app', 'v1')}"
    layout, port = tmp_path / "skopeo", free_port()
    run("skopeo", "copy", "--preserve-digests", "--src-tls-verify=false", source, f"oci:{layout}:{name}")
    log = tmp_path / "serve.log"
    server = Process([*PROGRAM, "serve", str(layout), "--listen", f"127.0.0.1:{port}"], log=log)
    try:
        wait_until(lambda: "serving" in tail(log), what="serve to begin", logs=[log])
        tag = "latest" if name == "busybox" else "1.36"
        raw = run(
            "skopeo", "inspect", "--raw", "--tls-verify=false", f"docker://127.0.0.1:{port}/busybox:{tag}"
        )
    finally:
        assert server.stop() == 0
    assert raw.encode() == b"".join(IMAGE.root.chunks())


@pytest.mark.parametrize("kind", ["oci-archive", "docker-archive"])
def test_archives_of_skopeo_are_pushed(registry: LoopbackRegistry, tmp_path: Path, kind: str) -> None:
    archive = tmp_path / "app.tar"
    source = f"docker://{registry.push(IMAGE, 'team/app', 'v1')}"
    run("skopeo", "copy", "--src-tls-verify=false", source, f"{kind}:{archive}:app:v1")

    ours("push", archive, f"{registry.host}/from/archive:v1")

    copy = f"docker://{registry.host}/from/archive:v1"
    config = run("skopeo", "inspect", "--config", "--raw", "--tls-verify=false", copy)
    assert config.encode() == b"".join(IMAGE.blobs[0].chunks())


def test_an_archive_is_pushed_from_a_pipe(registry: LoopbackRegistry, tmp_path: Path) -> None:
    source = f"docker://{registry.push(IMAGE, 'team/app', 'v1')}"
    archive = tmp_path / "app.tar"
    run("skopeo", "copy", "--src-tls-verify=false", source, f"oci-archive:{archive}:app:v1")

    with subprocess.Popen(["cat", str(archive)], stdout=subprocess.PIPE) as pipe:
        pushed = subprocess.run(
            [*PROGRAM, "push", "-", f"{registry.host}/from/pipe:v1", "--quiet"],
            stdin=pipe.stdout,
            capture_output=True,
            text=True,
            check=False,
        )

    assert (pushed.returncode, pushed.stderr) == (0, "")
    assert pushed.stdout.startswith(f"{registry.host}/from/pipe@sha256:")


def test_a_foreign_layer_is_fetched_from_its_url(tmp_path: Path) -> None:
    config, layer, base = images.image(49, [0, 200_000]).blobs
    (tmp_path / "www").mkdir()
    (tmp_path / "www" / "base.tar").write_bytes(b"".join(base.chunks()))
    handler = partial(SimpleHTTPRequestHandler, directory=str(tmp_path / "www"))
    foreign = "application/vnd.docker.image.rootfs.foreign.diff.tar.gzip"
    allowed = "validation: {manifests: {urls: {allow: ['^http']}}}"
    with (
        LoopbackRegistry(tmp_path, more=allowed) as registry,
        ThreadingHTTPServer(("127.0.0.1", 0), handler) as elsewhere,
    ):
        Thread(target=elsewhere.serve_forever).start()
        try:
            url = f"http://127.0.0.1:{elsewhere.server_port}/base.tar"
            document = {
                "schemaVersion": 2,
                "mediaType": DOCKER_MANIFEST,
                "config": config.descriptor(mediaType="application/vnd.docker.container.image.v1+json"),
                "layers": [layer.descriptor(), base.descriptor(mediaType=foreign, urls=[url])],
            }
            root = images.Blob.of(DOCKER_MANIFEST, json.dumps(document).encode())
            reference = registry.push(images.Artifact((root,), (config, layer)), "windows/app", "v1")
            ours("pull", reference, "--layout", tmp_path / "images")
        finally:
            elsewhere.shutdown()

        assert base.digest in blobs_of(tmp_path / "images")
        ours("push", tmp_path / "images", f"{registry.host}/windows/copy:v1")


def test_a_mirror_path_is_prefixed_to_repository_names(registry: LoopbackRegistry, tmp_path: Path) -> None:
    registry.push(IMAGE, "hub/library/app", "v1")

    # The image's own registry is not running.
    mirror = ("--mirror", f"http://{registry.host}/hub")
    pulled = json.loads(
        ours("pull", "127.0.0.1:1/library/app:v1", *mirror, "--layout", tmp_path / "images", "--json").stdout
    )

    assert pulled["sources"].keys() == {registry.host}


def test_a_schema_1_image_is_reported_as_such(tmp_path: Path) -> None:
    config, *layers = IMAGE.blobs
    document = json.loads(b"".join(config.chunks())) | {"history": [{"created_by": "x"}] * len(layers)}
    config = images.Blob.of(config.media_type, json.dumps(document).encode())
    manifest = json.loads(b"".join(IMAGE.root.chunks())) | {"config": config.descriptor()}
    root = images.Blob.of(images.MANIFEST, json.dumps(manifest).encode())
    old = "compatibility: {schema1: {enabled: true}}"
    with LoopbackRegistry(tmp_path, more=old) as registry:
        reference = registry.push(images.Artifact((root,), (config, *layers)), "team/app", "v1")
        copy = f"{registry.host}/team/old:v1"
        insecure = ("--src-tls-verify=false", "--dest-tls-verify=false", "--format", "v2s1")
        run("skopeo", "copy", *insecure, f"docker://{reference}", f"docker://{copy}")

        failed = ours("pull", copy, "--layout", tmp_path / "images", code=1)

    assert "schema 1, which is not supported" in failed.stderr


def test_a_registry_behind_tls_is_reached_on_this_machine(registry: LoopbackRegistry, tmp_path: Path) -> None:
    layout = tmp_path / "images"
    ours("pull", registry.push(IMAGE, "team/app", "v1"), "--layout", layout)
    key, certificate = tmp_path / "key.pem", tmp_path / "certificate.pem"
    run(
        *("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"),
        *("-subj", "/CN=registry.example.com", "-keyout", str(key), "-out", str(certificate)),
    )
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()

    with LoopbackRegistry(elsewhere, certificate=certificate, key=key) as secured:
        ours("push", layout, f"{secured.host}/team/app:v1")
        ours("pull", f"{secured.host}/team/app:v1", "--layout", tmp_path / "second")

    assert blobs_of(tmp_path / "second") == IMAGE.digests


def test_a_signature_is_listed_for_verifiers(registry: LoopbackRegistry, tmp_path: Path) -> None:
    layout = tmp_path / "images"
    made = images.artifact(45)
    about = {"subject": IMAGE.root.descriptor()}
    root = images.Blob.of(
        images.MANIFEST, json.dumps(json.loads(b"".join(made.root.chunks())) | about).encode()
    )
    registry.push(IMAGE, "team/app", "v1")
    ours("pull", registry.push(images.Artifact((root,), made.blobs), "team/made", "v1"), "--layout", layout)

    ours("push", layout, f"{registry.host}/team/app@{root.digest}", "--image", root.digest)

    listed = f"docker://{registry.host}/team/app:{IMAGE.root.digest.replace(':', '-')}"
    index = json.loads(run("skopeo", "inspect", "--raw", "--tls-verify=false", listed))
    assert [entry["digest"] for entry in index["manifests"]] == [root.digest]


def test_names_in_a_layout_cannot_inject_terminal_escapes(tmp_path: Path) -> None:
    names = ("\x1b]0;owned\x07app:v1", "\x9b31mred", "\u202etxt")
    layout = tmp_path / "images"
    layout.mkdir()
    entries = [
        one.root.descriptor(annotations={"org.opencontainers.image.ref.name": name})
        for one, name in zip((images.image(46), images.image(47), images.image(48)), names, strict=True)
    ]
    (layout / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')
    (layout / "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": entries}))

    pushed = ours("push", layout, "127.0.0.1:1/app:v1", code=2)
    collected = ours("gc", layout, "--grace", "0")
    log = tmp_path / "serve.log"
    server = Process([*PROGRAM, "serve", str(layout), "--listen", f"127.0.0.1:{free_port()}"], log=log)
    try:
        wait_until(lambda: "watching image layout" in tail(log), what="serve to begin", logs=[log])
    finally:
        server.stop()

    shown = pushed.stderr + collected.stdout + collected.stderr + log.read_text()
    assert "owned" in shown
    assert not {"\x1b", "\x07", "\x9b", "\u202e"} & set(shown)


def test_a_private_registry_requires_the_correct_login(tmp_path: Path) -> None:
    users = tmp_path / "users"
    users.write_text(HTPASSWD_ANN + "\n")
    auth = f"auth: {{htpasswd: {{realm: lab, path: '{users}'}}}}"
    layout = tmp_path / "skopeo"
    with LoopbackRegistry(tmp_path) as open_registry:
        ours("pull", open_registry.push(IMAGE, "team/app", "v1"), "--layout", layout)
    closed = tmp_path / "closed"
    closed.mkdir()
    with LoopbackRegistry(closed, more=auth) as registry:
        reference = f"{registry.host}/team/app:v1"
        login = ("--username", "ann", "--password-stdin")
        image = ("--image", IMAGE.root.digest)

        assert "login" in ours("push", layout, reference, *image, code=1).stderr
        assert "ann" in ours("push", layout, reference, *image, *login, stdin="wrong\n", code=1).stderr
        ours("push", layout, reference, *image, *login, stdin="secret\n")
        (tmp_path / "docker").mkdir()
        wrong, right = {"auth": "YW5uOndyb25n"}, {"username": "ann", "password": "secret"}
        entry = {"auths": {registry.host: wrong, f"{registry.host}/team": right}}
        (tmp_path / "docker" / "config.json").write_text(json.dumps(entry))
        pulled = ours("pull", reference, "--quiet", "--layout", tmp_path / "second")

    assert pulled.stdout == f"{registry.host}/team/app@{IMAGE.root.digest}\n"
    assert pulled.stderr == ""


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_an_interrupted_pull_is_reported_and_resumed(
    registry: LoopbackRegistry, tmp_path: Path, number: signal.Signals, code: int
) -> None:
    layout, log = tmp_path / "images", tmp_path / "pull.log"
    reference = registry.push(images.image(43, [400_000_000]), "team/large", "v1")
    layer = images.image(43, [400_000_000]).blobs[-1].digest
    pull = Process([*PROGRAM, "pull", reference, "--layout", str(layout)], log=log)
    ingest = layout / "ingest" / layer.replace(":", "-") / "data"
    wait_until(
        lambda: ingest.exists() and ingest.stat().st_size > 20_000_000,
        what="the layer to arrive in part",
        logs=[log],
        still_possible=pull.is_running,
    )

    pull.signal(number)

    assert pull.wait() == code
    assert "run the same command to resume" in log.read_text()
    assert layer not in blobs_of(layout)
    resumed = json.loads(ours("pull", reference, "--layout", layout, "--json").stdout)
    (one,) = [blob for blob in resumed["blobs"] if blob["digest"] == layer]
    assert one["resumed_at"] >= 20_000_000
    assert one["resumed_at"] + one["bytes"] == 400_000_000


def test_two_pulls_of_one_image_share_the_work(registry: LoopbackRegistry, tmp_path: Path) -> None:
    layout = tmp_path / "images"
    reference = registry.push(images.image(44, [50_000_000, 50_000_000]), "team/shared", "v1")
    pulls = [
        Process([*PROGRAM, "pull", reference, "--layout", str(layout)], log=tmp_path / f"{number}.log")
        for number in range(2)
    ]

    assert [pull.wait() for pull in pulls] == [0, 0]

    moved = [one.size for one in registry.requests() if one.is_blob and one.agent.startswith("spegel")]
    assert sum(moved) < 101_000_000


@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        (("pull", "Team/App"), 2, "not an image reference"),
        (("pull", "a", "--mirror", "nonsense"), 2, "--mirror"),
        (("pull", "a", "--platform", "linux"), 2, "--platform"),
        (("pull", "a", "--platform", "linux/amd64", "--all-platforms"), 2, "--all-platforms"),
        (("pull", "a", "--password-stdin"), 2, "--username"),
        (("pull", "a", "--username", "ann"), 2, "--password-stdin"),
        (("pull", "a", "--auth-file", "/missing"), 2, "--auth-file"),
        (("pull", "localhost:1/a"), 1, "cannot connect"),
        (("pull", f"{'a' * 64}.example/a"), 2, "not an image reference"),
        (("pull", "127.0.0.1:70636/a"), 2, "the port must be a number"),
        (("push", "/missing", "localhost:1/a"), 1, "OCI image layout"),
        (("serve", "/missing"), 1, "OCI image layout"),
        (("serve", "/missing", "--listen", "here"), 2, "--listen"),
    ],
)
def test_a_failure_prints_a_one_sentence_error(
    tmp_path: Path, arguments: tuple[str, ...], code: int, words: str
) -> None:
    more = ("--layout", tmp_path / "images") if arguments[0] == "pull" else ()

    done = ours(*arguments, *more, code=code)

    last = done.stderr.splitlines()[-1]
    assert last.startswith("spegel-gossip: ")
    assert words in last
    assert "Traceback" not in done.stderr
