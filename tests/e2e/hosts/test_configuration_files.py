"""The mirror interprets containerd's configuration files in the same way as containerd."""

import itertools
import tomllib
from pathlib import Path

from lab.absent import not_run
from lab.containerd import BOTH, ContainerdMissingError, containerd_build
from lab.process import run
from spegel_gossip.pullpath.containerd_config.config_toml import (
    NEW_PLUGIN,
    OLD_PLUGIN,
    from_files,
    parse_release,
    read_files,
)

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


def test_the_detected_hosts_directory_matches_containerds(containerd_version: str, tmp_path: Path) -> None:
    try:
        build = containerd_build(containerd_version)
    except ContainerdMissingError as error:
        not_run(str(error))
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
        ours = from_files(release, read_files(main, Path("/"))).config_path
        if "/etc/containerd" not in ours and ours != theirs:
            wrong[version, tables, import_] = (ours, theirs)
    assert wrong == {}
