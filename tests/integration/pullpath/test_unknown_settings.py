"""A setting that the mirror could not read is unknown, and containerd's own word outranks its files."""

from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from fakes.configured_containerd import ConfiguredContainerd
from spegel_gossip.pullpath.containerd_config.checks import ConfigurationWatcher, check_configuration
from spegel_gossip.pullpath.model import PullPath
from spegel_gossip.swim.address import Address
from spegel_gossip.util.findings import Level

CRI = 'version = 3\n[plugins."io.containerd.cri.v1.images"]\n'
PARTIAL = 'imports = ["gone.toml"]\n'
MIRRORS = 'registry.mirrors."*".endpoint = ["http://cache"]\n'
TRANSFER = '[plugins."io.containerd.transfer.v1.local"]\nmax_concurrent_downloads = 8\n'

RUNNING_WITH_MIRRORS = {
    "1.6": {"release": "1.6.20", "status": {"registry": {"configPath": "", "mirrors": {"*": {}}}}},
    "2.1": {"release": "v2.1.4", "deprecated": ["mirrors"]},
    "2.3": {"release": "v2.3.8", "deprecated": ["mirrors"]},
    "2.4": {"release": "v2.4.3", "deprecated": ["mirrors"], "exports": {"RegistryConfigPath": ""}},
}


@pytest.fixture
def watch(nursery, tmp_path):
    async def start(configuration):
        async def call(_question):
            return configuration

        link = SimpleNamespace(connected=trio.Event(), call=call)
        watcher = ConfigurationWatcher(link, tmp_path / "socket", [tmp_path / "certs.d"])
        nursery.start_soon(watcher.run)
        await wait_all_tasks_blocked()
        return watcher

    return start


@pytest.mark.parametrize("release", RUNNING_WITH_MIRRORS)
@pytest.mark.parametrize("config", ["", "[", PARTIAL, f'{CRI}registry.config_path = "/a"'])
async def test_no_remedy_sets_config_path_beside_mirrors_that_are_in_no_visible_file(
    tmp_path, watch, release, config
):
    watcher = await watch(ConfiguredContainerd(tmp_path, **RUNNING_WITH_MIRRORS[release]).start(config))

    findings = [*watcher.findings()]

    (bypass,) = [one for one in findings if "config_path =" in one.remedy]
    assert bypass.level is Level.FAIL
    for advice in (bypass.remedy, watcher.bypass_remedy()):
        if "config_path =" in advice:
            assert advice.startswith("first look for registry.mirrors")
            assert "NotReady" in advice
    assert not any(one.diff for one in findings)
    assert watcher.check_has_mirrors() is None


def test_the_remedy_names_the_import_that_has_the_mirrors(tmp_path):
    (tmp_path / "a.toml").write_text(CRI + MIRRORS)
    (tmp_path / "b.toml").write_text(f'{CRI}registry.headers.x = ["y"]')
    configuration = ConfiguredContainerd(tmp_path, deprecated=["mirrors"]).start('imports = ["?.toml*"]')

    read, _ = check_configuration(configuration, [tmp_path / "certs.d"])

    assert read.remedy.startswith(f"first move registry.mirrors from {tmp_path}/a.toml to hosts.toml")


@pytest.mark.parametrize("config_path", ["", "/elsewhere"])
def test_a_remedy_that_rests_on_some_of_the_files_says_so(tmp_path, config_path):
    config = f'{PARTIAL}{CRI}discard_unpacked_layers = true\nregistry.config_path = "{config_path}"'
    configuration = ConfiguredContainerd(tmp_path).start(config)

    findings = [*check_configuration(configuration, [tmp_path / "certs.d"], keeps_layers=False)]

    assert [one.level for one in findings] == [Level.WARN, Level.FAIL, Level.FAIL]
    assert all("gone.toml" in one.remedy for one in findings[1:])


@pytest.mark.parametrize(
    ("settings", "status", "words"),
    [
        ('snapshotter = "soci"', {}, "SOCI"),
        (f'{MIRRORS}registry.config_path = "/a"', None, "without its CRI plugin"),
    ],
)
def test_so_do_the_remedies_for_a_snapshotter_and_for_a_conflict(tmp_path, settings, status, words):
    configuration = ConfiguredContainerd(tmp_path, status=status).start(f"{PARTIAL}{CRI}{settings}")

    (finding,) = [one for one in check_configuration(configuration, []) if words in one.summary]

    assert "gone.toml" in finding.remedy


@pytest.mark.parametrize(("imports", "levels"), [("", [Level.OK] * 2), (PARTIAL, [Level.WARN])])
async def test_an_unseen_file_may_discard_layers_or_change_the_directory(tmp_path, watch, imports, levels):
    config = f'{imports}{CRI}registry.config_path = "{tmp_path}/certs.d"'

    watcher = await watch(ConfiguredContainerd(tmp_path).start(config))

    assert [one.level for one in watcher.findings()] == levels
    assert watcher.may_discard() == bool(imports)


@pytest.mark.parametrize("deprecated", [[], ["mirrors"]])
def test_hosts_toml_is_not_the_list_of_a_containerd_with_unseen_mirrors(tmp_path, deprecated):
    (tmp_path / "certs.d/_default").mkdir(parents=True)
    (tmp_path / "certs.d/_default/hosts.toml").write_text('[host."http://127.0.0.1:21500"]')
    configuration = ConfiguredContainerd(tmp_path, deprecated=deprecated).start("")
    path = PullPath(
        hosts_dirs=[tmp_path / "certs.d"],
        mirror=Address("127.0.0.1", 21500),
        containerd_address=tmp_path / "socket",
        configuration=lambda: configuration,
    )

    assert path.knows_hosts("docker.io") == (not deprecated)


@pytest.mark.parametrize("exports", [{}, {"RegistryConfigPath": "/a:/b"}], ids=["from files", "exported"])
@pytest.mark.parametrize(
    ("setting", "error", "directories", "slots"),
    [
        ("image_pull_with_sync_fs", "failed to resolve image: stat /a:/b/127.0.0.1", [], 8),
        ("image_pull_with_sync_fs", 'failed to resolve reference "": stat /a/127.0.0.1', ["/a", "/b"], 3),
        ("ignore_descriptor_urls", 'failed to resolve reference "": dial tcp 127.0.0.1:0', ["/a", "/b"], 3),
        ("discard_unpacked_layers", "failed to resolve image: stat /a:/b/127.0.0.1", [], 8),
        ("use_local_image_pull", "Deadline Exceeded", ["/a", "/b"], 3),
    ],
)
def test_a_test_decides_which_kind_of_pull_reads_a_list(
    tmp_path, exports, setting, error, directories, slots
):
    containerd = ConfiguredContainerd(tmp_path, "v2.3.8", exports=exports, pull_error=error)

    known = containerd.start(f'{CRI}{setting} = true\nregistry.config_path = "/a:/b"\n{TRANSFER}').known

    assert (known.directories, known.download_slots) == ([*map(Path, directories)], slots)


def shared_slots(configuration):
    path = PullPath(
        hosts_dirs=[Path("/a")],
        mirror=Address("127.0.0.1", 21500),
        containerd_address=Path("/socket"),
        configuration=lambda: configuration,
    )
    return path.shared_download_slots()


@pytest.mark.parametrize(
    ("settings", "pulls", "shared"),
    [
        ("", 0, 3),
        ("disable_snapshot_annotations = true", 0, 3),
        ("use_local_image_pull = true", 0, 0),
        ("image_pull_with_sync_fs = true", 1, 0),
        ("ignore_descriptor_urls = true", 1, 0),
        (TRANSFER, 1, 0),
    ],
)
def test_one_directory_costs_a_test_only_if_the_slots_depend_on_it(tmp_path, settings, pulls, shared):
    containerd = ConfiguredContainerd(
        tmp_path, pull_error='failed to resolve reference "": stat /a/127.0.0.1'
    )

    configuration = containerd.start(f'{CRI}registry.config_path = "/a"\n{settings}')

    assert (configuration.known.download_slots, containerd.pulls) == (3, pulls)
    assert shared_slots(configuration) == shared


def test_an_unseen_file_may_give_each_pull_its_own_slots(tmp_path):
    configuration = ConfiguredContainerd(tmp_path).start(f'{PARTIAL}{CRI}registry.config_path = "/a"')

    assert shared_slots(configuration) == 0
