import errno
import os
import shutil
import time
import tomllib
from pathlib import Path

import pytest
import trio

from spegel_gossip.errors import ConfigError
from spegel_gossip.pullpath.hosts.files import HostsConfig, write_hosts
from spegel_gossip.pullpath.hosts.keeper import CONFLICT_REPAIRS, HostsKeeper
from spegel_gossip.pullpath.hosts.settling import NEW_FOLDER_GRACE, REMOVAL_GRACE
from spegel_gossip.pullpath.hosts.values import ConfigPath
from spegel_gossip.pullpath.hosts.watch import POLL_INTERVAL
from spegel_gossip.swim.address import Address
from spegel_gossip.util.findings import Check, Level

EVERY_MILLISECOND = 0.001
MIRROR = Address("127.0.0.1", 21500)


def is_there(path: Path) -> bool:
    return path.exists()


async def wait_for(path: Path) -> None:
    # The keeper works in a thread, so a virtual clock cannot be used.
    with trio.fail_after(10):
        while not is_there(path):  # noqa: ASYNC110 - a file has no event to wait for
            await trio.sleep(EVERY_MILLISECOND)


async def test_files_are_written_at_startup_and_restored_after_deletion(
    tmp_path: Path, nursery: trio.Nursery
) -> None:
    config = HostsConfig(
        hosts_dir=ConfigPath((tmp_path,)),
        mirror=Address("127.0.0.1", 21500),
        recheck_interval=EVERY_MILLISECOND,
    )
    file = tmp_path / "_default" / "hosts.toml"

    await nursery.start(HostsKeeper(config).run)
    assert file.exists()
    file.unlink()
    age(file.parent)

    await wait_for(file)


@pytest.mark.parametrize(("remove_on_exit", "left"), [(False, ["_default"]), (True, [])])
async def test_the_files_are_removed_on_exit_only_on_request(tmp_path, remove_on_exit, left):
    config = HostsConfig(hosts_dir=ConfigPath((tmp_path,)), mirror=MIRROR)

    async with trio.open_nursery() as nursery:
        await nursery.start(HostsKeeper(config, remove_on_exit=remove_on_exit).run)
        assert is_there(tmp_path / "_default")
        nursery.cancel_scope.cancel()

    assert [path.name for path in await trio.Path(tmp_path).iterdir()] == left


async def test_a_directory_created_later_is_found(tmp_path: Path, nursery: trio.Nursery) -> None:
    hosts_dir = tmp_path / "late"
    config = HostsConfig(
        hosts_dir=ConfigPath((hosts_dir,)),
        mirror=Address("127.0.0.1", 21500),
        recheck_interval=EVERY_MILLISECOND,
    )

    await nursery.start(HostsKeeper(config).run)
    hosts_dir.mkdir()
    age(hosts_dir)

    await wait_for(hosts_dir / "_default" / "hosts.toml")


async def test_a_rewritten_file_is_repaired_without_waiting_for_the_periodic_check(
    tmp_path: Path, nursery: trio.Nursery
) -> None:
    config = HostsConfig(hosts_dir=ConfigPath((tmp_path,)), mirror=MIRROR, recheck_interval=3_600)
    theirs = tmp_path / "docker.io" / "hosts.toml"
    await nursery.start(HostsKeeper(config).run)

    # First in a new folder, then in a folder that is already watched.
    for text in ('server = "https://a"\n', 'server = "https://b"\n'):
        theirs.parent.mkdir(exist_ok=True)
        theirs.write_text(text)
        with trio.fail_after(10):
            while config.mirror_url not in theirs.read_text():  # noqa: ASYNC110 - a file has no event
                await trio.sleep(EVERY_MILLISECOND)
        assert text in theirs.read_text()


async def test_a_program_that_undoes_each_repair_is_reported(tmp_path: Path, nursery: trio.Nursery) -> None:
    config = HostsConfig(hosts_dir=ConfigPath((tmp_path,)), mirror=MIRROR, recheck_interval=3_600)
    keeper = HostsKeeper(config)
    theirs = tmp_path / "docker.io" / "hosts.toml"
    theirs.parent.mkdir()
    theirs.write_text("# mine\n")
    await nursery.start(keeper.run)

    undone = 0
    with trio.fail_after(60):
        while next(iter(keeper.findings())).level is Level.OK:
            if config.mirror_url in theirs.read_text():
                theirs.write_text("# mine\n")
                undone += 1
            await trio.sleep(EVERY_MILLISECOND)

    (finding,) = keeper.findings()
    assert (finding.check, finding.level) == (Check.HOSTS_WRITTEN, Level.WARN)
    assert "docker.io" in finding.summary
    assert undone >= CONFLICT_REPAIRS


async def test_a_damaged_entry_is_repaired_while_other_repairs_back_off(tmp_path, nursery, monkeypatch):
    monkeypatch.setattr(HostsConfig, "repair_delay", lambda *_: 3_600)
    config = HostsConfig(hosts_dir=ConfigPath((tmp_path,)), mirror=MIRROR)
    damaged, overwritten = files = [tmp_path / name / "hosts.toml" for name in ("a.lab", "b.lab")]
    for file in files:
        file.parent.mkdir()
        file.write_text("# mine\n")
    await nursery.start(HostsKeeper(config).run)
    written = damaged.read_text()

    overwritten.write_text("# mine\n")
    for _ in range(2):
        damaged.write_text(written.replace("]\n", "\n"))
        with trio.fail_after(30):
            while damaged.read_text() != written:  # noqa: ASYNC110 - a file has no event
                await trio.sleep(0.01)

    assert overwritten.read_text() == "# mine\n"


async def test_a_skipped_file_is_reported(tmp_path: Path, nursery: trio.Nursery) -> None:
    (tmp_path / "docker.io").mkdir()
    (tmp_path / "docker.io" / "hosts.toml").write_text("[host\n")
    keeper = HostsKeeper(HostsConfig(hosts_dir=ConfigPath((tmp_path,)), mirror=MIRROR))

    await nursery.start(keeper.run)

    (finding,) = keeper.findings()
    assert finding.level is Level.WARN
    assert f"{tmp_path}/docker.io is skipped" in finding.summary


async def test_each_pause_restores_the_files_and_is_no_conflict(tmp_path, nursery):
    (file := tmp_path / "r.lab" / "hosts.toml").parent.mkdir()
    file.write_text(original := 'server = "https://r.lab"\n')
    is_paused = False
    config = HostsConfig(hosts_dir=ConfigPath((tmp_path,)), mirror=MIRROR)
    keeper = HostsKeeper(config, is_paused=lambda: is_paused)
    await nursery.start(keeper.run)

    for is_paused in [True, False] * CONFLICT_REPAIRS:
        await keeper.update()

        assert (file.read_text() == original, is_there(tmp_path / "_default")) == (is_paused, not is_paused)
        assert [one.level for one in keeper.findings()] == [Level.OK]


def age(*paths, seconds=NEW_FOLDER_GRACE):
    for path in paths:
        os.utime(path, (time.time() - seconds,) * 2)


@pytest.fixture
async def keeper(tmp_path, nursery):
    running = HostsKeeper(HostsConfig(hosts_dir=ConfigPath((tmp_path,)), mirror=MIRROR))
    await nursery.start(running.run)
    return running


@pytest.mark.parametrize("name", [None, "ca.crt", "ca.pem", "hosts.toml"])
async def test_a_new_folder_gets_the_mirror_only_once_it_has_settled(tmp_path, keeper, name):
    (folder := tmp_path / "r.lab").mkdir()
    files = [folder / name] if name else []
    for file in files:
        file.touch()

    await keeper.update()
    assert {file: file.read_text() for file in folder.iterdir()} == dict.fromkeys(files, "")
    assert [one.level for one in keeper.findings()] == [Level.OK]

    age(folder, *files)
    await keeper.update()
    assert str(MIRROR) in (folder / "hosts.toml").read_text()


async def test_a_file_is_not_replaced_under_its_writer(tmp_path, keeper):
    (file := tmp_path / "r.lab" / "hosts.toml").parent.mkdir()
    with file.open("w", buffering=1) as writer:
        writer.write('server = "https://r.lab"\n')
        await keeper.update()
        writer.write('ca = "/ca.pem"\n')

    await keeper.update()

    document = tomllib.loads(file.read_text())
    assert (document["ca"], [*document["host"]]) == ("/ca.pem", [f"http://{MIRROR}"])


async def test_a_removed_folder_is_left_to_its_remover_for_a_moment(tmp_path, keeper):
    shutil.rmtree(tmp_path / "_default")
    await keeper.update()
    assert not is_there(tmp_path / "_default")

    age(tmp_path, seconds=REMOVAL_GRACE - 0.2)
    await keeper.update()
    await wait_for(tmp_path / "_default" / "hosts.toml")


async def test_a_removed_directory_is_created_again(tmp_path, nursery):
    (directory := tmp_path / "certs.d").mkdir()
    keeper = HostsKeeper(HostsConfig(hosts_dir=ConfigPath((directory,)), mirror=MIRROR))
    await nursery.start(keeper.run)
    shutil.rmtree(directory)
    await keeper.update()
    assert not is_there(directory)

    age(tmp_path)
    await keeper.update()

    assert is_there(directory)


async def test_at_the_start_only_an_empty_new_folder_is_left_alone(tmp_path, nursery):
    for name in ("new.lab", "old.lab", "ca.lab"):
        (tmp_path / name).mkdir()
    (tmp_path / "ca.lab" / "ca.crt").touch()
    age(tmp_path / "old.lab")

    await nursery.start(HostsKeeper(HostsConfig(hosts_dir=ConfigPath((tmp_path,)), mirror=MIRROR)).run)

    written = {file.parent.name for file in await trio.Path(tmp_path).glob("*/hosts.toml")}
    assert written == {"_default", "old.lab", "ca.lab"}


@pytest.mark.parametrize("is_one_file", [False, True])
async def test_writes_that_do_not_undo_a_repair_are_no_conflict(tmp_path, keeper, is_one_file):
    """Either many files are each written once, or one file is appended to many times."""
    for number in range(CONFLICT_REPAIRS + 3):
        file = tmp_path / f"r{0 if is_one_file else number}.lab" / "hosts.toml"
        file.parent.mkdir(exist_ok=True)
        with file.open("a") as writer:
            writer.write(f"# line {number}\n")
        with trio.fail_after(10):
            while not file.read_text().endswith("# <<< spegel-gossip\n"):  # noqa: ASYNC110 - a file has no event
                await trio.sleep(EVERY_MILLISECOND)

    assert [one.level for one in keeper.findings()] == [Level.OK]


async def test_a_file_that_a_pause_cannot_restore_is_left_alone_and_reported(tmp_path, nursery):
    config = HostsConfig(hosts_dir=ConfigPath((tmp_path,)), mirror=MIRROR)
    (change,), _ = write_hosts(config)
    text = f'# <<< spegel-gossip\nhost = {{"{config.mirror_url}" = {{}}}}\n'
    change.file.write_text(text)
    keeper = HostsKeeper(config, is_paused=lambda: True)

    await nursery.start(keeper.run)

    (finding,) = keeper.findings()
    assert finding.level is Level.WARN
    assert str(change.file) in finding.summary
    assert change.file.read_text() == text


async def test_a_failed_write_does_not_trigger_its_own_retry(tmp_path, nursery, monkeypatch):
    file = tmp_path / "_default" / "hosts.toml"
    file.parent.mkdir()
    file.write_text("# mine\n")
    attempts = []

    def fail(descriptor):
        attempts.append(descriptor)
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", fail)
    began_at = trio.current_time()
    await nursery.start(HostsKeeper(HostsConfig(hosts_dir=ConfigPath((tmp_path,)), mirror=MIRROR)).run)

    await trio.sleep(POLL_INTERVAL / 2)

    assert 1 <= len(attempts) <= 1 + (trio.current_time() - began_at) / POLL_INTERVAL


async def test_a_lasting_failure_is_retried_as_rarely_as_the_periodic_check(
    tmp_path, nursery, monkeypatch, autojump_clock
):
    attempts = []

    def fail(*_):
        attempts.append(trio.current_time())
        raise ConfigError("the folder is read-only")

    async def run_at_once(function, *arguments):
        await trio.lowlevel.checkpoint()
        return function(*arguments)

    monkeypatch.setattr("spegel_gossip.pullpath.hosts.keeper.run_in_thread", run_at_once)
    monkeypatch.setattr("spegel_gossip.pullpath.hosts.keeper.write_hosts", fail)
    config = HostsConfig(hosts_dir=ConfigPath((tmp_path,)), mirror=MIRROR, is_forwarded=True)
    await nursery.start(HostsKeeper(config).run)

    await trio.sleep(10 * config.recheck_interval)

    assert 10 <= len(attempts) <= 16
