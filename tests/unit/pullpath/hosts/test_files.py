import json
import os
import resource
import socket
import stat
import subprocess
import sys
import threading
import tomllib
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from spegel_gossip.errors import ConfigError
from spegel_gossip.pullpath.hosts import disk
from spegel_gossip.pullpath.hosts.disk import ConcurrentChangeError, apply
from spegel_gossip.pullpath.hosts.files import HostsConfig, remove_hosts, show_hosts, write_hosts
from spegel_gossip.pullpath.hosts.plan import FileStep, HostsState, RemoveFile, WriteFile
from spegel_gossip.pullpath.hosts.values import ConfigPath, RegistryUrl
from spegel_gossip.swim.address import Address

MIRROR = Address("127.0.0.1", 21500)
THEIRS = b'# theirs\nserver = "https://elsewhere"\n'


@pytest.fixture
def config(tmp_path: Path) -> HostsConfig:
    return HostsConfig(hosts_dir=ConfigPath((tmp_path,)), mirror=MIRROR)


def make(root: Path, files: dict[str, bytes]) -> None:
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(content)


def tree(root: Path) -> dict[str, bytes | None]:
    """Snapshot a directory tree: files map to their content, and folders to None."""
    return {
        str(path.relative_to(root)): path.read_bytes() if path.is_file() else None
        for path in sorted(root.rglob("*"))
    }


SHAPES: dict[str, dict[str, bytes]] = {
    "nothing": {},
    "a file": {"docker.io/hosts.toml": THEIRS},
    "certificates alone": {"ghcr.io/ca.crt": b"ca", "ghcr.io/me.cert": b"me", "ghcr.io/me.key": b"key"},
    "a folder with something else": {"quay.io/README": b"read me"},
    "a file for all": {"_default/hosts.toml": THEIRS + b"[host]\n", "_default/ca.crt": b"ca"},
    "what spegel left": {
        "_backup/docker.io/hosts.toml": THEIRS,
        "_default/hosts.toml": b"[host.'http://10.0.0.7:30020']\ndial_timeout = '200ms'\n",
    },
    "what cannot be read": {"docker.io/hosts.toml": b"[host", "ghcr.io/hosts.toml": b"\xff"},
    "an empty file": {"docker.io/hosts.toml": b""},
    "many": {f"r{number}.lan_5000_/hosts.toml": THEIRS for number in range(5)},
}


def test_a_full_disk_leaves_everything_as_it_was(config: HostsConfig) -> None:
    make(config.hosts_dir.first, SHAPES["a file"])
    before = tree(config.hosts_dir.first)

    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (10, limits[1]))
    try:
        with pytest.raises(ConfigError, match="too large"):
            write_hosts(config)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)

    assert tree(config.hosts_dir.first) == before


@pytest.mark.parametrize("shape", SHAPES.values(), ids=SHAPES.keys())
def test_removing_restores_everything_byte_for_byte(config: HostsConfig, shape: dict[str, bytes]) -> None:
    make(config.hosts_dir.first, shape)
    before = tree(config.hosts_dir.first)

    write_hosts(config)
    written = tree(config.hosts_dir.first)
    remove_hosts(config)

    assert written != before
    assert tree(config.hosts_dir.first) == before


def test_an_empty_folder_gets_a_file_and_survives_removal(config: HostsConfig) -> None:
    (config.hosts_dir.first / "docker.io").mkdir()

    write_hosts(config)
    assert (config.hosts_dir.first / "docker.io" / "hosts.toml").exists()
    remove_hosts(config)

    assert tree(config.hosts_dir.first) == {"docker.io": None}


def test_an_explicitly_mirrored_registry_gets_its_own_folder(config: HostsConfig) -> None:
    named = HostsConfig(
        hosts_dir=ConfigPath((config.hosts_dir.first,)),
        mirror=MIRROR,
        registries=(RegistryUrl("https", "quay.io"),),
    )
    make(config.hosts_dir.first, {"ghcr.io/hosts.toml": THEIRS})
    before = tree(config.hosts_dir.first)

    write_hosts(named)
    assert b'"server" = "https://quay.io"' in (config.hosts_dir.first / "quay.io" / "hosts.toml").read_bytes()
    assert (config.hosts_dir.first / "ghcr.io" / "hosts.toml").read_bytes() == THEIRS
    remove_hosts(named)

    assert tree(config.hosts_dir.first) == before


def test_written_files_are_world_readable_and_shown_as_current(config: HostsConfig) -> None:
    old = os.umask(0o077)
    try:
        write_hosts(config)
    finally:
        os.umask(old)

    folder = config.hosts_dir.first / "_default"
    assert stat.S_IMODE(folder.stat().st_mode) == 0o755
    assert stat.S_IMODE((folder / "hosts.toml").stat().st_mode) == 0o644
    assert [entry.state for entry in show_hosts(config)] == [HostsState.CURRENT]


def test_a_file_keeps_its_permissions_and_its_owner(config: HostsConfig) -> None:
    make(config.hosts_dir.first, {"docker.io/hosts.toml": THEIRS})
    file = config.hosts_dir.first / "docker.io" / "hosts.toml"
    file.chmod(0o640)
    if os.geteuid() == 0:
        os.chown(file, 12, 34)
    before = file.stat()

    write_hosts(config)

    after = file.stat()
    assert after.st_ino != before.st_ino
    assert (after.st_mode, after.st_uid, after.st_gid) == (before.st_mode, before.st_uid, before.st_gid)


def test_writing_again_does_not_touch_the_file(config: HostsConfig) -> None:
    write_hosts(config)
    before = (config.hosts_dir.first / "_default" / "hosts.toml").stat()

    steps, _ = write_hosts(config)

    after = (config.hosts_dir.first / "_default" / "hosts.toml").stat()
    assert steps == []
    assert (before.st_ino, before.st_mtime_ns) == (after.st_ino, after.st_mtime_ns)


def test_a_generated_folder_is_kept_if_certificates_were_added(config: HostsConfig) -> None:
    write_hosts(config)
    (config.hosts_dir.first / "_default" / "ca.crt").write_text("theirs")

    remove_hosts(config)

    assert tree(config.hosts_dir.first) == {"_default": None, "_default/ca.crt": b"theirs"}


def test_a_client_certificate_with_its_key_in_the_same_file_is_written_as_a_string(
    config: HostsConfig,
) -> None:
    make(config.hosts_dir.first, {"ghcr.io/me.cert": b"", "ghcr.io/us.cert": b"", "ghcr.io/us.key": b""})

    write_hosts(config)

    text = (config.hosts_dir.first / "ghcr.io" / "hosts.toml").read_text()
    assert '"client" = ["me.cert", ["us.cert", "us.key"]]' in text


def test_certificates_added_later_are_listed(config: HostsConfig) -> None:
    (config.hosts_dir.first / "ghcr.io").mkdir()
    write_hosts(config)
    (config.hosts_dir.first / "ghcr.io" / "ca.crt").write_text("new")

    write_hosts(config)

    assert b'"ca" = ["ca.crt"]' in (config.hosts_dir.first / "ghcr.io" / "hosts.toml").read_bytes()


@pytest.mark.parametrize("name", ["docker.io", "docker.io/hosts.toml"])
def test_symlinks_are_not_modified(config: HostsConfig, name: str, tmp_path: Path) -> None:
    elsewhere = tmp_path.parent / f"{tmp_path.name}-elsewhere"
    elsewhere.mkdir()
    (elsewhere / "hosts.toml").write_bytes(THEIRS)
    (elsewhere / ".hosts.toml.spegel-gossip").touch()
    link = config.hosts_dir.first / name
    link.parent.mkdir(exist_ok=True)
    link.symlink_to(elsewhere if name == "docker.io" else elsewhere / "hosts.toml")

    _, entries = write_hosts(config)

    assert [entry.state for entry in entries] == [HostsState.CURRENT, HostsState.FOREIGN]
    assert entries[1].obstacle
    assert link.is_symlink()
    assert tree(elsewhere) == {"hosts.toml": THEIRS, ".hosts.toml.spegel-gossip": b""}


def test_an_oversized_file_is_not_modified(config: HostsConfig) -> None:
    make(config.hosts_dir.first, {"docker.io/hosts.toml": b"# " + b"x" * 300_000})

    _, entries = write_hosts(config)

    assert (entries[1].folder, entries[1].state) == ("docker.io", HostsState.FOREIGN)


def test_an_invalid_file_does_not_affect_other_registries(config: HostsConfig) -> None:
    odd = {"nested": b"a = " + b"[" * 600, "long": b"a = " + b"9" * 5000, "dotted": b"a" + b".a" * 10_000}
    make(config.hosts_dir.first, {f"{name}.lan/hosts.toml": content for name, content in odd.items()})
    make(config.hosts_dir.first, {"docker.io/hosts.toml": THEIRS})
    before = tree(config.hosts_dir.first)

    _, entries = write_hosts(config)

    states = {entry.folder: entry.state for entry in entries}
    assert states == dict.fromkeys([f"{name}.lan" for name in odd], HostsState.FOREIGN) | dict.fromkeys(
        ["_default", "docker.io"], HostsState.CURRENT
    )
    assert all("skipped" in entry.note for entry in entries if entry.state is HostsState.FOREIGN)
    assert remove_hosts(config)[1] == {}
    assert tree(config.hosts_dir.first) == before


def test_a_generated_file_that_became_unparsable_is_removed(config: HostsConfig) -> None:
    write_hosts(config)
    file = config.hosts_dir.first / "_default" / "hosts.toml"
    file.write_bytes(file.read_bytes().replace(b'"RESOLVE"]', b'"RESOLVE"'))

    assert remove_hosts(config)[1] == {}

    assert tree(config.hosts_dir.first) == {}


@pytest.mark.parametrize("text", [THEIRS, b"# later\n"])
@pytest.mark.parametrize("name", ["ca.crt", "me.cert"])
def test_a_file_without_hosts_loses_its_entry_once_it_has_a_certificate_beside_it(
    config, tmp_path, text, name
):
    make(tmp_path, {"r.lan/hosts.toml": text})
    write_hosts(config)
    make(tmp_path, {f"r.lan/{name}": b""})

    _, entries = write_hosts(config)

    assert (tmp_path / "r.lan/hosts.toml").read_bytes() == text
    assert [one.folder for one in entries if "add the line [host]" in one.note] == ["r.lan"]


def test_a_file_that_a_script_has_made_invalid_loses_the_entry(config, tmp_path):
    make(tmp_path, {"r.lan/hosts.toml": THEIRS})
    write_hosts(config)
    with (file := tmp_path / "r.lan/hosts.toml").open("ab") as writer:
        writer.write(b"[host")

    write_hosts(config)

    assert file.read_bytes() == THEIRS + b"[host"


def test_the_folder_limit_never_skips_folders_silently(
    config: HostsConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(5):
        (config.hosts_dir.first / f"r{number}.lan").mkdir()
    monkeypatch.setattr(disk, "MAX_FOLDERS", 4)

    with pytest.raises(ConfigError, match="5 folders"):
        write_hosts(config)

    assert not (config.hosts_dir.first / "_default").exists()
    (config.hosts_dir.first / "r0.lan").rmdir()
    make(config.hosts_dir.first, {"a-file": b"", ".spegel-gossip.quay.io/hosts.toml": b""})
    assert len(disk.read_folders(config.hosts_dir.first)) == 4


def test_a_missing_directory_is_a_config_error(config: HostsConfig) -> None:
    missing = HostsConfig(hosts_dir=ConfigPath((config.hosts_dir.first / "missing",)), mirror=MIRROR)

    with pytest.raises(ConfigError, match=r"--hosts-dir: .*missing.*create or mount the directory"):
        write_hosts(missing)
    with pytest.raises(ConfigError, match="--hosts-dir"):
        show_hosts(missing)
    with pytest.raises(ConfigError, match="--hosts-dir"):
        remove_hosts(missing)


def test_a_file_as_the_directory_is_a_config_error(config: HostsConfig) -> None:
    (config.hosts_dir.first / "file").touch()

    with pytest.raises(ConfigError, match=r"--hosts-dir: .*file: not a directory"):
        write_hosts(HostsConfig(hosts_dir=ConfigPath((config.hosts_dir.first / "file",)), mirror=MIRROR))


def test_an_unwritable_directory_is_a_config_error() -> None:
    # Not even root can create files in procfs.
    with pytest.raises(ConfigError, match="--hosts-dir"):
        write_hosts(HostsConfig(hosts_dir=ConfigPath((Path("/proc/sys/net"),)), mirror=MIRROR))


def test_an_unwritable_folder_does_not_block_the_others(config: HostsConfig) -> None:
    make(config.hosts_dir.first, {"a.lan/hosts.toml": THEIRS, "z.lan/hosts.toml": THEIRS})
    # Block the temporary file's path, so that not even root can create or remove the file.
    make(config.hosts_dir.first, {"a.lan/.hosts.toml.spegel-gossip/in the way": b""})

    with pytest.raises(ConfigError, match=r"a\.lan"):
        write_hosts(config)

    states = {entry.folder: entry.state for entry in show_hosts(config)}
    assert states == {
        "_default": HostsState.CURRENT,
        "a.lan": HostsState.OUTDATED,
        "z.lan": HostsState.CURRENT,
    }


# For each line of input, a child runs the operation. An audit hook sees each of its file operations before it
# runs, and exits the child at the chosen one. Forking saves an import of the product for each step.
CRASHING = """
import json, os, sys
from pathlib import Path
from spegel_gossip.pullpath.hosts.values import ConfigPath
from spegel_gossip.pullpath.hosts.files import HostsConfig, remove_hosts, write_hosts
from spegel_gossip.swim.address import Address
def hook(event, arguments):
    global left
    changes = event in {"os.rename", "os.remove", "os.mkdir", "os.rmdir", "os.chmod", "shutil.rmtree"}
    if changes or (event == "open" and arguments[2] & os.O_CREAT):
        left -= 1
        if left < 0:
            os._exit(9)
for directory, what, left in map(json.loads, sys.stdin):
    config = HostsConfig(hosts_dir=ConfigPath((Path(directory),)), mirror=Address("127.0.0.1", 21500))
    if not (child := os.fork()):
        sys.addaudithook(hook)
        write_hosts(config) if what == "write" else remove_hosts(config)
        os._exit(0)
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), file=sys.stderr, flush=True)
"""
CRASH_SHAPE = {"docker.io/hosts.toml": THEIRS, "ghcr.io/ca.crt": b"ca"}
MAX_STEPS = 40


Crash = Callable[[Path, str, int], bool]


@pytest.fixture
def crash() -> Iterator[Crash]:
    """Returns a function that runs an operation in a process, and returns whether that has crashed."""
    argv = [sys.executable, "-c", CRASHING]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as parent:

        def run(root: Path, what: str, after: int) -> bool:
            print(json.dumps([str(root), what, after]), file=parent.stdin, flush=True)
            status = parent.stderr.readline().strip()
            assert status in {"0", "9"}, status + parent.communicate()[1]
            return status == "9"

        yield run


def seen_by_containerd(root: Path) -> dict[str, bytes | None]:
    return {name: content for name, content in tree(root).items() if "spegel-gossip" not in name}


@pytest.mark.parametrize("what", ["write", "remove"])
def test_a_crash_at_any_step_leaves_valid_files_and_is_recoverable(
    what: str, tmp_path: Path, crash: Crash
) -> None:
    def fresh(name: str) -> HostsConfig:
        config = HostsConfig(hosts_dir=ConfigPath((tmp_path / name,)), mirror=MIRROR)
        make(config.hosts_dir.first, CRASH_SHAPE)
        return config

    reference = fresh("reference")
    untouched = tree(reference.hosts_dir.first)
    write_hosts(reference)
    written = tree(reference.hosts_dir.first)
    allowed = {name: {untouched.get(name, b""), written.get(name, b"")} for name in untouched | written}
    crashes = 0
    for after in range(MAX_STEPS):
        config = fresh(f"{what}-{after}")
        if what == "remove":
            write_hosts(config)
        if not crash(config.hosts_dir.first, what, after):
            break
        crashes += 1

        for name, content in seen_by_containerd(config.hosts_dir.first).items():
            assert content in allowed[name], (after, name)
        # An empty folder would still take effect in containerd.
        assert (config.hosts_dir.first / "_default").exists() == (
            config.hosts_dir.first / "_default" / "hosts.toml"
        ).exists()
        write_hosts(config)
        assert tree(config.hosts_dir.first) == written
        remove_hosts(config)
        assert tree(config.hosts_dir.first) == untouched
    assert 5 < crashes < MAX_STEPS


def test_recovery_restores_a_temporary_folder_with_foreign_files(config: HostsConfig) -> None:
    make(config.hosts_dir.first, {".spegel-gossip.quay.io/ca.crt": b"theirs"})

    write_hosts(config)

    assert (config.hosts_dir.first / "quay.io" / "ca.crt").read_bytes() == b"theirs"
    assert b'"ca" = ["ca.crt"]' in (config.hosts_dir.first / "quay.io" / "hosts.toml").read_bytes()


def run_together(*works: Callable[[], object]) -> None:
    """Run the functions concurrently, and re-raise any error."""
    errors: list[BaseException] = []

    def run(work: Callable[[], object]) -> None:
        try:
            work()
        except BaseException as error:  # noqa: BLE001 - raised below
            errors.append(error)

    threads = [threading.Thread(target=run, args=(work,)) for work in works]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(timeout=30)
    if errors:
        raise errors[0]


def test_concurrent_writers_and_removers_give_the_same_result_as_one(config: HostsConfig) -> None:
    make(config.hosts_dir.first, CRASH_SHAPE)
    untouched = tree(config.hosts_dir.first)

    def work() -> None:
        for _ in range(10):
            write_hosts(config)
            remove_hosts(config)

    run_together(work, work, work, work)

    assert tree(config.hosts_dir.first) == untouched


def test_a_concurrent_unlocked_write_causes_a_retry(config: HostsConfig) -> None:
    file = config.hosts_dir.first / "docker.io" / "hosts.toml"
    make(config.hosts_dir.first, {"docker.io/hosts.toml": THEIRS})

    def k3s() -> None:
        for number in range(200):
            temporary = file.with_name("theirs.tmp")
            temporary.write_bytes(b"# %d\n" % number)
            temporary.rename(file)

    def ours() -> None:
        for _ in range(50):
            write_hosts(config)

    run_together(k3s, ours)
    file.write_bytes(b"# the last\n")
    write_hosts(config)

    assert b"# the last\n" in file.read_bytes()
    remove_hosts(config)
    assert tree(config.hosts_dir.first) == {"docker.io": None, "docker.io/hosts.toml": b"# the last\n"}


@pytest.mark.parametrize(
    "step_in",
    [
        lambda folder: WriteFile(folder, b"ours", b"what it said"),
        lambda folder: WriteFile(folder, b"ours", None),
        lambda folder: RemoveFile(folder, b"what it said", with_folder=True),
    ],
)
def test_a_step_planned_for_outdated_content_is_not_applied(
    step_in: Callable[[Path], FileStep], config: HostsConfig
) -> None:
    make(config.hosts_dir.first, {"docker.io/hosts.toml": THEIRS})

    with pytest.raises(ConcurrentChangeError):
        apply(step_in(config.hosts_dir.first / "docker.io"))

    assert tree(config.hosts_dir.first) == {"docker.io": None, "docker.io/hosts.toml": THEIRS}


@pytest.mark.parametrize(
    ("host", "is_forwarded", "error", "timeout"),
    [
        ("127.0.0.1", False, ConnectionRefusedError, None),
        ("127.0.0.1", False, TimeoutError, "200ms"),
        ("127.0.0.1", True, ConnectionRefusedError, "200ms"),
        ("192.0.2.1", False, ConnectionRefusedError, "200ms"),
    ],
)
def test_a_dial_timeout_is_written_only_where_connections_may_be_dropped(
    config, monkeypatch, host, is_forwarded, error, timeout
):
    def connect(*_):
        raise error

    monkeypatch.setattr(socket, "create_connection", connect)
    config = replace(config, mirror=Address(host, 21500), is_forwarded=is_forwarded)

    (change,), _ = write_hosts(config)

    assert tomllib.loads(change.file.read_text())["host"][config.mirror_url].get("DIAL_TIMEOUT") == timeout


def test_only_a_change_that_puts_the_mirror_first_counts_as_adding_it(config):
    (created,), _ = write_hosts(config)
    (updated,), _ = write_hosts(replace(config, is_forwarded=True))
    (removed,), _ = remove_hosts(config)

    assert [one.adds(config) for one in (created, updated, removed)] == [True, False, False]
    assert not removed.adds(replace(config, mirror=replace(config.mirror, port=5)))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
@pytest.mark.parametrize("lost", [(), ("# >>>",), ("# <<<",), ("# >>>", "# <<<")])
def test_a_pause_removes_an_entry_while_it_has_a_marker(config, tmp_path, lost, encoding):
    make(tmp_path, {"_default/hosts.toml": THEIRS})
    (change,), _ = write_hosts(config)
    lines = change.file.read_text().splitlines(keepends=True)
    change.file.write_text("".join(line for line in lines if not line.lstrip().startswith(lost)), encoding)
    (tmp_path / "empty.lan").mkdir()

    assert remove_hosts(config, marked_only=True)[1] == {}
    assert (config.mirror_url in change.file.read_text(encoding)) == (len(lost) == 2)
    remove_hosts(config)
    assert change.file.read_text(encoding) == THEIRS.decode()


def test_removal_reports_an_invalid_file_with_the_mirrors_address(config, tmp_path):
    make(tmp_path, {"a.lan/hosts.toml": b'[host."http://127.0.0.1:21500"'})

    assert list(remove_hosts(config)[1]) == [tmp_path / "a.lan/hosts.toml"]


def test_a_generated_file_survives_if_a_host_was_added(config):
    (change,), _ = write_hosts(config)
    change.file.write_text(change.file.read_text() + "[host.a]\n")

    remove_hosts(config)

    assert change.file.read_text() == "[host.a]\n"


def test_recovery_never_deletes_or_replaces_a_foreign_file(config, tmp_path):
    both = {".spegel-gossip.b.lan/hosts.toml": THEIRS, "b.lan/ca.crt": b"ca"}
    make(tmp_path, {".spegel-gossip.a.lan/hosts.toml": THEIRS, **both})

    remove_hosts(config)

    assert tree(tmp_path).items() >= {"a.lan/hosts.toml": THEIRS, **both}.items()


def test_a_folder_that_appears_during_its_creation_is_not_replaced(tmp_path, monkeypatch):
    folder = tmp_path / "a.lan"
    monkeypatch.setattr(disk, "sync_directory", lambda _: folder.mkdir(exist_ok=True))

    with pytest.raises(ConcurrentChangeError):
        apply(WriteFile(folder, b"ours", None))

    assert tree(folder) == {}
