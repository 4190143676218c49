"""How each containerd release interprets its configuration. The e2e tests confirm this on real ones."""

import tomllib
from pathlib import Path

import pytest

from spegel_gossip.pullpath.containerd_config.checks import check_configuration
from spegel_gossip.pullpath.containerd_config.config_toml import (
    NEW_PLUGIN,
    OLD_PLUGIN,
    PluginTable,
    RegistrySettings,
    default_table,
    from_exports,
    from_files,
    from_status,
    parse_release,
    table_to_edit,
)
from spegel_gossip.pullpath.containerd_config.configuration import Configuration, search_path
from spegel_gossip.pullpath.containerd_config.files import Unseen
from spegel_gossip.util.findings import Check, Level

FILE = Path("/etc/containerd/config.toml")
CERTS = Path("/etc/containerd/certs.d")
OLD = f'plugins."{OLD_PLUGIN}"'
NEW = f'plugins."{NEW_PLUGIN}"'


def files(*texts: str) -> list[tuple[Path, dict[str, object]]]:
    return [(FILE.with_name(f"{number}.toml"), tomllib.loads(text)) for number, text in enumerate(texts)]


BOTH_TABLES = f"""
[{OLD}.registry]
config_path = "/old"
[{NEW}.registry]
config_path = "/new"
"""


@pytest.mark.parametrize(
    ("release", "version", "counts"),
    [
        ((1, 6), 2, "/old"),
        ((2, 1), 2, "/old"),
        ((2, 1), 3, "/new"),
        ((2, 4), 2, "/old"),
        ((2, 4), 3, "/old"),
        ((2, 4), 4, "/new"),
    ],
)
def test_the_old_table_applies_if_the_file_format_is_older_than_the_release(
    release: tuple[int, int], version: int, counts: str
) -> None:
    found = files(f"version = {version}\n{BOTH_TABLES}")

    assert from_files(release, found).config_path == counts
    plugin = OLD_PLUGIN if counts == "/old" else NEW_PLUGIN
    assert table_to_edit(release, found, file=found[0][0]) == PluginTable(
        plugin=plugin, file="/etc/containerd/0.toml"
    )


def test_a_list_is_read_only_without_the_transfer_service() -> None:
    listed, single = (f'version = 2\n[{OLD}.registry]\nconfig_path = "{path}"' for path in ("/a:/b", "/a"))

    assert from_files((1, 7), files(listed)).directories == [Path("/a"), Path("/b")]
    assert from_files((2, 0), files(listed)).directories == [Path("/a"), Path("/b")]
    assert from_files((2, 1), files(listed)).directories == []
    assert from_files((2, 4), files(single)).directories == [Path("/a")]


@pytest.mark.parametrize(
    "line",
    ["use_local_image_pull = true", "discard_unpacked_layers = true", "max_concurrent_downloads = 10"],
)
def test_some_settings_disable_the_transfer_service(line: str) -> None:
    assert from_files((2, 2), files(f"version = 3\n[{NEW}]\n{line}")).accepts_path_list
    assert not from_files((2, 2), files("version = 3")).accepts_path_list


@pytest.mark.parametrize(
    ("line", "slots"),
    [
        ("", 8),
        ("use_local_image_pull = true", 3),
        ("max_concurrent_downloads = 10", 10),
        ("max_concurrent_downloads = -1", 0),
        ('max_concurrent_downloads = "many"', 8),
    ],
)
def test_the_download_slots_are_those_of_the_service_that_pulls(line: str, slots: int) -> None:
    transfer = 'version = 3\n[plugins."io.containerd.transfer.v1.local"]\nmax_concurrent_downloads = 8'

    assert from_files((2, 2), files(f"version = 3\n[{NEW}]\n{line}", transfer)).download_slots == slots


def test_the_default_config_path_depends_on_the_release() -> None:
    assert from_files((2, 1), []).config_path == ""
    assert from_files((2, 2), []).config_path == "/etc/containerd/certs.d:/etc/docker/certs.d"


def test_an_import_replaces_a_whole_table_before_2_0_and_is_merged_from_then_on() -> None:
    table = OLD
    main = f'version = 2\n[{table}.registry]\nconfig_path = "/a"'
    imported = f"version = 2\n[{table}]\nmax_concurrent_downloads = 3"

    assert from_files((1, 7), files(main, imported)).config_path == ""
    assert from_files((2, 1), files(main, imported)).config_path == "/a"


def test_from_2_3_each_file_is_migrated_by_its_own_version() -> None:
    main = f'version = 4\n[{NEW}.registry]\nconfig_path = "/new"'
    imported = f'version = 2\n[{OLD}.registry]\nconfig_path = "/old"'

    assert from_files((2, 4), files(main, imported)).config_path == "/old"
    assert from_files((2, 4), files(imported, main)).config_path == "/new"
    assert table_to_edit((2, 4), files(main, imported), file=FILE).plugin == OLD_PLUGIN


def test_a_version_1_file_uses_the_short_plugin_name() -> None:
    found = files('[plugins.cri.registry]\nconfig_path = "/a"')

    assert from_files((1, 6), found).config_path == "/a"
    assert table_to_edit((1, 6), found, file=FILE).registry == "plugins.cri.registry"


def test_settings_that_conflict_with_config_path_are_reported() -> None:
    text = f"""version = 2
[{OLD}.registry.mirrors."docker.io"]
endpoint = ["http://a"]
[{OLD}.registry.configs."r.lan".tls]
ca_file = "/ca"
[{OLD}.registry.configs."s.lan".auth]
username = "u"
"""
    mirrors, tls = "registry.mirrors", 'registry.configs."r.lan".tls'

    assert from_files((1, 6), files(text)).conflicts == (mirrors, tls)
    assert from_files((2, 1), files(text)).conflicts == (mirrors,)


def test_settings_reported_by_containerd_are_parsed() -> None:
    status = {
        "registry": {"configPath": "/a", "mirrors": None},
        "containerd": {"discardUnpackedLayers": True},
    }
    exports = {"RegistryConfigPath": "/a:/b", "DiscardUnpackedLayers": "true"}

    assert from_status(status) == RegistrySettings(config_path="/a", discards_layers=True)
    assert from_status({"containerd": {}}) is None
    assert from_exports(exports) == RegistrySettings(
        config_path="/a:/b", accepts_path_list=True, discards_layers=True
    )
    assert from_exports({}) is None


@pytest.mark.parametrize(
    ("version", "release"),
    [("v2.1.4", (2, 1)), ("1.6.20~ds1", (1, 6)), ("2.4.0-rc.1", (2, 4)), ("unknown", None)],
)
def test_versions_are_read_as_distributions_write_them(version: str, release: tuple[int, int] | None) -> None:
    assert parse_release(version) == release


def configuration(**changes: object) -> Configuration:
    values = {"version": "v2.1.4", "release": (2, 1), "target": default_table((2, 1)), **changes}
    return Configuration(**values)  # type: ignore[arg-type]


def test_an_unknown_configuration_is_a_warning() -> None:
    (finding,) = check_configuration(configuration(unseen=Unseen("its file was not found")), [CERTS])

    assert finding.level is Level.WARN
    assert "its file was not found" in finding.summary


UNSPLIT = RegistrySettings(config_path=f"{CERTS}:/later", accepts_path_list=False)


@pytest.mark.parametrize(
    ("known", "later"),
    [
        ({"written": RegistrySettings(config_path=str(CERTS))}, []),
        ({"written": RegistrySettings(config_path=f"{CERTS}:/later")}, ["/later"]),
        ({"written": UNSPLIT}, []),
        ({"written": UNSPLIT, "unseen": Unseen("an import")}, ["/later"]),
        ({"exported_path": f"{CERTS}:/later"}, ["/later"]),
        ({}, ["/etc/docker/certs.d"]),
    ],
)
def test_a_later_directory_counts_unless_containerd_is_known_to_ignore_it(known, later):
    assert search_path(configuration(**known), [CERTS]) == (CERTS, *map(Path, later))


def test_a_snap_revision_is_replaced_by_the_current_symlink() -> None:
    reported = RegistrySettings(config_path="/var/snap/microk8s/8511/args/certs.d")

    read, _ = check_configuration(
        configuration(reported=reported), [Path("/var/snap/microk8s/current/args/certs.d")]
    )

    assert read.level is Level.OK


def test_the_remedy_suggests_the_directory_that_containerd_already_reads() -> None:
    reported = RegistrySettings(config_path="/etc/rancher/certs.d")

    read, _ = check_configuration(configuration(reported=reported), [CERTS])

    assert (read.level, read.remedy) == (Level.FAIL, "give --hosts-dir /etc/rancher/certs.d")


def test_an_already_edited_file_needs_only_a_restart() -> None:
    changed = configuration(reported=RegistrySettings(), written=RegistrySettings(config_path=str(CERTS)))

    read, _ = check_configuration(changed, [CERTS])

    assert read.remedy.startswith("restart containerd")


def test_the_mirror_must_be_in_every_directory_that_containerd_reads() -> None:
    both = RegistrySettings(config_path=f"{CERTS}:/etc/docker/certs.d")

    read, _ = check_configuration(configuration(reported=both, written=both), [CERTS])

    assert read.level is Level.WARN
    assert "does not read" not in read.summary
    assert read.remedy == f"give --hosts-dir {CERTS}:/etc/docker/certs.d"


def test_the_advice_to_keep_layers_includes_the_setting_that_a_list_needs() -> None:
    eks = RegistrySettings(config_path=f"{CERTS}:/etc/docker/certs.d", discards_layers=True)

    read, kept = check_configuration(
        configuration(written=eks), [CERTS, Path("/etc/docker/certs.d")], keeps_layers=False
    )

    assert read.level is Level.OK
    assert "discard_unpacked_layers = false" in kept.remedy
    assert "use_local_image_pull = true" in kept.remedy


def test_the_hosts_check_is_skipped_if_the_node_writes_no_hosts_files() -> None:
    (kept,) = check_configuration(configuration(written=RegistrySettings()), [])

    assert kept.check is Check.LAYERS_KEPT


@pytest.mark.parametrize(("snapshotter", "warnings"), [("soci", 1), ("overlayfs", 0)])
def test_a_snapshotter_that_fetches_layers_past_the_mirror_is_named(snapshotter, warnings):
    written = from_files((2, 4), files(f'version = 3\n[{NEW}]\nsnapshotter = "{snapshotter}"'))
    exported = from_exports({"RegistryConfigPath": str(CERTS)})
    status = from_status({"registry": {"configPath": str(CERTS)}, "containerd": {"snapshotter": snapshotter}})

    for known in (configuration(reported=exported, written=written), configuration(reported=status)):
        assert sum("FastImagePull" in one.remedy for one in check_configuration(known, [CERTS])) == warnings
