"""The manual's drop-in for k0s, whose release 1.36 rejects version 2 and the old plugin's table."""

import tomllib

import pytest

from kube.documents import code_block
from lab.containerd import containerd_versions
from lab.process import run
from lab.rights import needs_namespaces
from lab.terminal import SHELLS, Terminal

pytestmark = [needs_namespaces("--net", "--pid", "--fork"), pytest.mark.parametrize("shell", SHELLS)]

CREATE = code_block("docs/platforms.md", "k0s version")
CONVERT = code_block("docs/platforms.md", "registry.toml && exit")

MAIN = "/etc/k0s/containerd.toml"
DROP_IN = "/etc/k0s/containerd.d/registry.toml"
OWN = "/etc/k0s/containerd.d/own.toml"
SETTINGS = {"registry": {"config_path": "/etc/k0s/containerd.d/certs.d"}}
PLUGINS = {2: "io.containerd.grpc.v1.cri", 3: "io.containerd.cri.v1.images"}


@pytest.fixture(scope="module")
def terminal(tmp_path_factory):
    return Terminal(tmp_path_factory.mktemp("root"))


def create(terminal, shell, release, files):
    """Paste the recipe on a node with these files, and with k0s in PATH unless `release` is None."""
    terminal.reset(files)
    program = terminal.path("/usr/bin/k0s")
    program.unlink(missing_ok=True)
    if release is not None:
        program.write_text(f"#!/usr/bin/sh\necho v{release}+k0s.0\n")
        program.chmod(0o755)
    terminal.paste(CREATE, shell)


@pytest.mark.parametrize(
    ("release", "files", "version"),
    [
        ("1.29.3", {}, 2),
        ("1.35.5", {}, 2),
        ("1.36.1", {MAIN: "version = 2\n"}, 3),
        ("1.40.0", {}, 3),
        (None, {MAIN: "Version = 2\n"}, 2),
        (None, {MAIN: "version = 3\n"}, 3),
    ],
)
def test_the_drop_in_has_the_format_of_the_release(terminal, shell, release, files, version):
    create(terminal, shell, release, files | {OWN: ""})

    written = tomllib.loads(terminal.files()[DROP_IN])
    assert written == {"version": version, "plugins": {PLUGINS[version]: SETTINGS}}


@pytest.mark.parametrize(
    ("release", "files"),
    [
        pytest.param(None, {}, id="another platform"),
        pytest.param(None, {OWN: ""}, id="an unknown release"),
        pytest.param("1.35.5", {DROP_IN: "# mine\n"}, id="the same name"),
        pytest.param("1.35.5", {OWN: "config_path='/etc/own'\n"}, id="another path"),
        pytest.param("1.35.5", {OWN: '[plugins.cri.registry.mirrors."docker.io"]\n'}, id="mirrors"),
    ],
)
def test_no_file_changes_where_the_recipe_does_not_fit(terminal, shell, release, files):
    create(terminal, shell, release, files)

    assert terminal.files() == files


def test_containerd_loads_the_converted_drop_in_before_and_after_the_upgrade(terminal, shell, tmp_path):
    create(terminal, shell, "1.35.5", {OWN: ""})

    terminal.paste(CONVERT + CONVERT, shell)

    assert tomllib.loads(terminal.files()[DROP_IN]) == {"plugins": {PLUGINS[3]: SETTINGS}}
    main = tmp_path / "containerd.toml"
    for release, build in containerd_versions().items():
        is_upgraded = not release.startswith("1.")
        main.write_text(f'version = {3 if is_upgraded else 2}\nimports = ["{terminal.path(DROP_IN)}"]\n')
        loaded = run(str(build.daemon), "--config", str(main), "config", "dump")
        if is_upgraded:
            assert SETTINGS["registry"]["config_path"] in loaded


def test_a_drop_in_with_other_settings_is_not_converted(terminal, shell):
    files = {DROP_IN: f'version = 2\n[plugins."{PLUGINS[2]}".containerd]\nsnapshotter = "zfs"\n'}
    terminal.reset(files)

    assert "zfs" in terminal.paste(CONVERT, shell)
    assert terminal.files() == files
