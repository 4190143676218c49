"""The state files that a release has written still open whole, and the uninstall knows their names."""

import json
from pathlib import Path

import msgspec
import pytest

from spegel_gossip.cli.state_files import remove_state_files
from spegel_gossip.diagnostics.cluster import traffic
from spegel_gossip.membership.declarations import saved
from spegel_gossip.membership.gossip import joining
from spegel_gossip.pullpath.hosts.files import HostsConfig, remove_hosts
from spegel_gossip.pullpath.hosts.values import ConfigPath
from spegel_gossip.routing.lookup import facts, holdings, private_blobs
from spegel_gossip.stores.containerd.copies import pull_journal
from spegel_gossip.swim.address import Address
from spegel_gossip.transfer import saved_history

GOLDEN = Path(__file__).parents[1] / "golden"
FILES = sorted(GOLDEN.glob("state-*/*.json"))


def read_members(data):
    boot, addresses = joining._parse_untrusted(data)
    return {"boot": boot, "addresses": [[one.host, one.port] for one in addresses]}


READERS = {
    joining.CACHE_FILE: read_members,
    holdings.FILE_NAME: holdings._parse_untrusted,
    saved.FILE_NAME: saved.parse_saved,
    facts.FILE_NAME: lambda data: facts._to_json(facts._parse_untrusted(data)),
    pull_journal.FILE_NAME: pull_journal._parse,
    private_blobs.FILE_NAME: private_blobs._parse_untrusted,
    saved_history.FILE_NAME: saved_history._parse_untrusted,
    traffic.FILE_NAME: traffic._parse_untrusted,
}


@pytest.mark.parametrize("file", FILES, ids=lambda file: f"{file.parent.name}/{file.name}")
def test_a_released_file_loses_nothing_when_it_is_read(file):
    read = READERS[file.name](file.read_bytes())

    assert json.loads(msgspec.json.encode(read)) == json.loads(file.read_text())


@pytest.mark.parametrize("file", sorted(GOLDEN.glob("state-*/hosts.toml")), ids=lambda file: file.parent.name)
def test_a_released_entry_leaves_hosts_toml_without_a_trace(file, tmp_path):
    copy = tmp_path / "registry.test" / "hosts.toml"
    copy.parent.mkdir()
    copy.write_bytes(file.read_bytes())

    remove_hosts(HostsConfig(hosts_dir=ConfigPath.parse(str(tmp_path)), mirror=Address("127.0.0.1", 21500)))

    cache = '[host."https://cache.test"]\ncapabilities = ["pull", "resolve"]\n'
    assert copy.read_text() == f'server = "https://registry.test"\n\n{cache}'


def test_the_uninstall_deletes_each_file(tmp_path):
    for name in READERS:
        (tmp_path / name).touch()

    remove_state_files(tmp_path, tmp_path / "admin.sock")

    assert list(tmp_path.iterdir()) == []
