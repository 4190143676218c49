"""How observed pulls combine with containerd's configuration and the hosts.toml files."""

import socket
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from spegel_gossip.config import NodeConfig
from spegel_gossip.diagnostics.mirror_use import MirrorUse
from spegel_gossip.ledger.pulls import Bypass
from spegel_gossip.node.resolution import make_pull_path
from spegel_gossip.oci.reference import Reference
from spegel_gossip.pullpath.containerd_config.checks import ConfigurationWatcher
from spegel_gossip.pullpath.containerd_config.config_toml import RegistrySettings, default_table
from spegel_gossip.pullpath.containerd_config.configuration import Configuration
from spegel_gossip.pullpath.containerd_config.files import Unseen
from spegel_gossip.pullpath.hosts.values import ConfigPath
from spegel_gossip.swim.address import Address


class ObservedNode:
    def __init__(self, directory, port, nursery):
        self.directory, self.port, self.nursery = directory, port, nursery
        self.bypasses = []
        self.paused_until = 0.0
        self.pulls = SimpleNamespace(
            bypasses=lambda _now: self.bypasses.copy(),
            stalled=lambda _now: [],
            has_requests=False,
            has_current_requests=False,
        )
        self.test_result = None
        self.test_pulls = 0
        self.during_test = lambda: None

    async def pull_for_test(self):
        self.test_pulls += 1
        self.during_test()
        return self.test_result

    async def start(self, written, *, write_hosts, **settings):
        async def call(_question):
            return Configuration(
                version="v2.1.4",
                release=(2, 1),
                target=default_table((2, 1)),
                written=written,
                unseen=None if written else Unseen("its file was not found"),
            )

        config = NodeConfig(
            node_name="a",
            plaintext=True,
            registry_listen=Address("127.0.0.1", self.port),
            hosts_dir=ConfigPath.parse(str(self.directory)),
            write_hosts=write_hosts,
            **settings,
        )
        link = SimpleNamespace(connected=trio.Event(), call=call)
        watcher = ConfigurationWatcher(link, Path("/missing"), [self.directory] if write_hosts else [])
        self.use = MirrorUse(
            config,
            watcher,
            make_pull_path(config, watcher),
            self.pulls,
            is_paused=lambda: trio.current_time() < self.paused_until,
            test_cri=self.pull_for_test,
        )
        self.nursery.start_soon(watcher.run)
        await wait_all_tasks_blocked()

    def configure(self, registry):
        (self.directory / registry).mkdir()
        (self.directory / registry / "hosts.toml").write_text(f'[host."http://127.0.0.1:{self.port}"]\n')

    def bypass(self):
        self.bypasses.append(Bypass(Reference.parse("r.lab/app:v1"), trio.current_time()))

    async def problems(self):
        await self.use.refresh()
        return [one for one in self.use.findings() if one.remedy and one.check != "access"]


@pytest.fixture
async def node(tmp_path, nursery):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield ObservedNode(tmp_path, listener.getsockname()[1], nursery)


@pytest.mark.parametrize(("write_hosts", "remedy"), [(True, "set config_path"), (False, "--write-hosts")])
async def test_a_pull_shows_a_bypass_when_the_configuration_is_not_visible(node, write_hosts, remedy):
    await node.start(None, write_hosts=write_hosts)
    assert [one.level for one in await node.problems()] == ["warn"]

    node.bypass()

    _, finding = await node.problems()
    assert (finding.level, remedy in finding.remedy) == ("fail", True)
    assert await node.use.bypass_cause("r.lab") is not None
    assert await node.use.bypass_cause("other.lab") is None


async def test_a_request_overrules_the_prediction_that_no_mirror_is_configured(node):
    await node.start(RegistrySettings(), write_hosts=False)
    assert [one.level for one in await node.problems()] == ["fail"]

    node.pulls.has_current_requests = True

    assert await node.problems() == []


async def test_a_bypass_ends_when_its_cause_is_fixed(node):
    await node.start(RegistrySettings(config_path=str(node.directory)), write_hosts=False)
    node.bypass()
    assert [one.level for one in await node.problems()] == ["fail"]

    node.configure("other.lab")
    assert [one.level for one in await node.problems()] == ["warn"]

    node.configure("r.lab")
    assert await node.problems() == []


async def test_cri_settings_do_not_apply_to_other_namespaces(node):
    await node.start(RegistrySettings(), write_hosts=True, containerd_namespace="default")

    assert await node.problems() == []


async def test_an_entry_that_a_pause_has_removed_is_no_bypass(node):
    await node.start(RegistrySettings(config_path=str(node.directory)), write_hosts=True)
    assert await node.use.bypass_cause("r.lab") is not None

    node.paused_until = float("inf")

    assert await node.use.bypass_cause("r.lab") is None


@pytest.mark.parametrize(
    ("test_result", "was_asked", "levels"),
    [(True, False, []), (False, True, ["fail"]), (None, True, []), (None, False, ["fail"])],
)
async def test_a_test_pull_decides_about_a_bypass_and_otherwise_an_earlier_request(
    node, test_result, was_asked, levels
):
    await node.start(RegistrySettings(config_path=str(node.directory)), write_hosts=True)
    node.configure("_default")
    node.test_result = test_result
    node.pulls.has_current_requests = was_asked

    node.bypass()

    assert [one for one in node.use.findings() if one.remedy and one.check != "access"] == []
    assert [one.level for one in await node.problems()] == levels


async def test_a_bypass_is_reported_without_a_gap_until_a_test_pull_reaches_the_mirror(node):
    await node.start(RegistrySettings(config_path=str(node.directory)), write_hosts=True)
    node.configure("_default")
    node.bypass()
    await node.problems()

    node.bypasses.clear()
    node.bypass()
    assert [one.level for one in node.use.findings() if one.remedy and one.check != "access"] == ["fail"]

    node.test_result = True
    assert await node.problems() == []


@pytest.mark.parametrize(("folder", "paused_until"), [("r.lab", 0), ("_default", float("inf"))])
async def test_there_is_no_test_pull_without_a_default_entry_or_in_a_pause(node, folder, paused_until):
    await node.start(RegistrySettings(config_path=str(node.directory)), write_hosts=False)
    node.configure(folder)
    node.paused_until = paused_until
    node.pulls.has_current_requests = True

    node.bypass()

    assert await node.problems() == []
    assert node.test_pulls == 0


async def test_another_programs_next_pull_during_the_test_is_no_fault_either(node):
    await node.start(RegistrySettings(config_path=str(node.directory)), write_hosts=True)
    node.configure("_default")
    node.test_result = True
    node.during_test = node.bypass

    node.bypass()

    assert await node.problems() == []


async def test_files_that_predict_a_bypass_are_only_a_warning_while_pulls_arrive(node):
    await node.start(RegistrySettings(), write_hosts=True)
    node.configure("_default")

    node.pulls.has_current_requests = True
    assert [one.level for one in await node.problems()] == ["warn"]

    node.bypass()
    assert [one.level for one in await node.problems()] == ["fail"]
