import errno
import math

import pytest
import trio

from spegel_gossip.pullpath.hosts import keeper, watch
from spegel_gossip.pullpath.hosts.disk import MAX_READ_BYTES
from spegel_gossip.pullpath.hosts.files import HostsConfig, remove_hosts, write_hosts
from spegel_gossip.pullpath.hosts.plan import MAX_EDITED_BYTES
from spegel_gossip.pullpath.hosts.values import ConfigPath
from spegel_gossip.swim.address import Address
from spegel_gossip.util.findings import Level


def configure(directory, size):
    file = directory / "docker.io" / "hosts.toml"
    file.parent.mkdir()
    file.write_text("#" * (size - 1) + "\n")
    return file, HostsConfig(hosts_dir=ConfigPath((directory,)), mirror=Address("127.0.0.1", 21500))


def test_a_file_that_our_block_takes_past_the_limit_is_restored(tmp_path):
    file, config = configure(tmp_path, MAX_EDITED_BYTES)
    before = file.read_bytes()

    _, entries = write_hosts(config)
    assert {entry.state for entry in entries} == {"current"}
    remove_hosts(config)

    assert file.read_bytes() == before


def test_a_file_too_large_to_read_is_reported_on_removal(tmp_path):
    file, config = configure(tmp_path, MAX_READ_BYTES + 1)

    assert list(remove_hosts(config)[1]) == [file]
    assert list(remove_hosts(config, marked_only=True)[1]) == [file]


@pytest.fixture
def _no_inotify(monkeypatch):
    def exhausted():
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(watch, "Inotify", exhausted)


CHANGES = {
    "nothing": lambda _file: None,
    "rewritten": lambda file: file.write_text("# rewritten\n"),
    "deleted": lambda file: file.unlink(),
    "new certificate": lambda file: file.with_name("ca.crt").touch(),
    "new registry": lambda file: file.parent.with_name("other.test").mkdir(),
    "new directory": lambda file: file.parent.parent.with_name("missing").mkdir(),
}


@pytest.mark.usefixtures("_no_inotify")
@pytest.mark.parametrize("change", CHANGES)
async def test_without_inotify_only_a_change_ends_the_wait(tmp_path, change, autojump_clock):
    file = tmp_path / "certs.d/registry.test/hosts.toml"
    file.parent.mkdir(parents=True)
    file.touch()
    polling = watch.Watch()
    polling.renew([tmp_path / "certs.d", tmp_path / "missing"])

    CHANGES[change](file)
    with trio.move_on_after(2 * watch.POLL_INTERVAL) as waiting:
        await polling.wait(math.inf)

    assert waiting.cancelled_caught == (change == "nothing")


@pytest.mark.usefixtures("_no_inotify")
async def test_without_inotify_the_files_are_polled_and_doctor_warns(tmp_path, nursery):
    file, config = configure(tmp_path, 10)
    running = keeper.HostsKeeper(config)
    await nursery.start(running.run)

    file.write_text("# rewritten\n")

    with trio.fail_after(config.recheck_interval / 2):
        while config.mirror_url not in file.read_text():  # noqa: ASYNC110 - a file has no event
            await trio.sleep(0.01)
    (finding,) = running.findings()
    assert finding.level is Level.WARN
    assert "fs.inotify" in finding.remedy


def test_the_repair_delay_stays_capped_after_days_of_conflict(tmp_path):
    _, config = configure(tmp_path, 1)

    assert config.repair_delay(5_000) == config.recheck_interval
