"""The mirror interprets containerd's configuration files in the same way as containerd."""

import itertools
import tomllib
from pathlib import Path

import pytest

from lab.absent import not_run
from lab.containerd import BOTH, ContainerdBuild, ContainerdMissingError, containerd_build
from lab.process import run
from spegel_gossip.pullpath.containerd_config.config_toml import (
    NEW_PLUGIN,
    OLD_PLUGIN,
    from_files,
    parse_release,
)
from spegel_gossip.pullpath.containerd_config.files import DEFAULT_FILE, DEFAULT_IMPORT, read_files

CONTAINERD_VERSIONS = BOTH
DIFFERS_BY_VERSION = True

TABLES = {
    "none": "",
    "old": f'[plugins."{OLD_PLUGIN}".registry]\nconfig_path = "/old"\n',
    "new": f'[plugins."{NEW_PLUGIN}".registry]\nconfig_path = "/new"\n',
    "both": f'[plugins."{OLD_PLUGIN}".registry]\nconfig_path = "/old"\n'
    f'[plugins."{NEW_PLUGIN}".registry]\nconfig_path = "/new"\n',
    "other key": f'[plugins."{OLD_PLUGIN}".registry.headers]\nx-lab = ["1"]\n'
    f'[plugins."{NEW_PLUGIN}".registry]\nconfig_path = "/new"\n',
}
IMPORTS = {
    "no import": None,
    "import of 2": f'version = 2\n[plugins."{OLD_PLUGIN}".registry]\nconfig_path = "/imported-old"\n',
    "import of 3": f'version = 3\n[plugins."{NEW_PLUGIN}".registry]\nconfig_path = "/imported-new"\n',
    "import of other keys": f'version = 2\n[plugins."{OLD_PLUGIN}"]\nmax_concurrent_downloads = 3\n',
}


@pytest.fixture
def build(containerd_version: str) -> ContainerdBuild:
    try:
        return containerd_build(containerd_version)
    except ContainerdMissingError as error:
        not_run(str(error))


def test_conf_d_is_read_exactly_if_containerd_loads_it(build: ContainerdBuild, tmp_path: Path) -> None:
    directory = tmp_path / "etc/containerd"
    (directory / "conf.d").mkdir(parents=True)
    (directory / "conf.d/a.toml").write_text('version = 2\nroot = "/from-conf.d"\n')
    (directory / "other.toml").write_text("version = 2\n")
    script = f"mount --bind {tmp_path}/etc /etc && {build.daemon} config dump"
    without_file = [None] if build.is_at_least(2, 0) else []  # 1.x dumps nothing then.
    for imports in (
        *without_file,
        "",
        "imports = []",
        'Imports = ["other.toml"]',
        f'imports = ["{DEFAULT_IMPORT}"]',
    ):
        if imports is not None:
            (directory / "config.toml").write_text(f"version = 2\n{imports}\n")

        theirs = tomllib.loads(run("unshare", "--mount", "sh", "-c", script))["root"] == "/from-conf.d"

        ours = dict(read_files(DEFAULT_FILE, tmp_path, build.version).files)
        assert (Path("/etc/containerd/conf.d/a.toml") in ours) == theirs, imports


def test_the_detected_hosts_directory_matches_containerds(build: ContainerdBuild, tmp_path: Path) -> None:
    release = parse_release(build.version)
    assert release is not None
    main, imported = tmp_path / "config.toml", tmp_path / "imported.toml"
    last = 2 if release < (2, 0) else 3 if release < (2, 3) else 4
    wrong = {}
    for version, tables, import_ in itertools.product(range(2, last + 1), TABLES, IMPORTS):
        text = IMPORTS[import_]
        if text is not None and f"version = {last + 1}" in text:
            continue
        imported.write_text(text or "")
        imports = "" if text is None else 'imports = ["imported.toml"]\n'
        main.write_text(f"version = {version}\n{imports}{TABLES[tables]}")
        dumped = tomllib.loads(run(str(build.daemon), "--config", str(main), "config", "dump"))
        plugin = OLD_PLUGIN if release < (2, 0) else NEW_PLUGIN
        theirs = dumped["plugins"].get(plugin, {}).get("registry", {}).get("config_path", "")
        ours = from_files(release, read_files(main, Path("/"), build.version).files).config_path
        if "/etc/containerd" not in ours and ours != theirs:
            wrong[version, tables, import_] = (ours, theirs)
    assert wrong == {}
