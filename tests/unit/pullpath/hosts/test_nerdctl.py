"""nerdctl finds the operator's settings despite the mirror's folders, or `doctor` says that it does not."""

import shutil
import stat
import subprocess
import tomllib
from dataclasses import replace

import pytest
import trio

from spegel_gossip.pullpath.hosts import disk, files, nerdctl
from spegel_gossip.pullpath.hosts.files import HostsConfig, remove_hosts, show_hosts, write_hosts
from spegel_gossip.pullpath.hosts.keeper import HostsKeeper
from spegel_gossip.pullpath.hosts.link import create_link
from spegel_gossip.pullpath.hosts.plan import HostsState
from spegel_gossip.pullpath.hosts.settling import Settling
from spegel_gossip.pullpath.hosts.values import ConfigPath, RegistryUrl
from spegel_gossip.swim.address import Address

MIRROR = "http://127.0.0.1:21500"
ALIAS = "r.test_443_"
SITE = '[host."https://site.test"]\nca = "site.pem"\n'


@pytest.fixture
def own(tmp_path, monkeypatch):
    directories = tmp_path / "containerd", tmp_path / "docker"
    for directory in directories:
        directory.mkdir()
    monkeypatch.setattr(nerdctl, "DIRECTORIES", directories)
    return directories[0]


@pytest.fixture
def later(own):
    return own.with_name("docker")


@pytest.fixture
def config(own):
    return HostsConfig(hosts_dir=ConfigPath((own,)), mirror=Address("127.0.0.1", 21500))


def put(file, text=""):
    file.parent.mkdir(exist_ok=True)
    file.write_text(text)


def tree(own):
    return {path: path.read_bytes() if path.is_file() else None for path in own.parent.rglob("*")}


def hosts_in(folder):
    return list(tomllib.loads((folder / "hosts.toml").read_text().lower())["host"].items())


def sed(directory, *arguments):
    subprocess.run(["sed", *arguments, *directory.glob("*/hosts.toml")], check=True)


def alias_in(directory):
    """Return the alias's top-level settings, and its hosts after the mirror."""
    document = tomllib.loads((directory / ALIAS / "hosts.toml").read_text())
    assert document.pop("server") == ""
    (first, _), *hosts = document.pop("host").items()
    assert first == MIRROR
    return document, hosts


def warnings():
    return [finding.summary for finding in nerdctl.check_hidden(MIRROR)]


@pytest.mark.parametrize(
    ("original", "settings", "hosts"),
    [
        ({"ca.crt": ""}, {"ca": ["../r.test/ca.crt"]}, []),
        ({"a.cert": "", "a.key": ""}, {"client": [["../r.test/a.cert", "../r.test/a.key"]]}, []),
        ({"hosts.toml": 'server = "r.test"\nCA = "/ca.pem"'}, {"ca": "/ca.pem"}, []),
        ({"hosts.toml": SITE}, {}, [("https://site.test", {"ca": "../r.test/site.pem"})]),
        ({"hosts.toml": 'server = "https://a.test"'}, {}, [("https://a.test/v2", {})]),
        ({"hosts.toml": "skip_verify = true"}, {}, [("https://r.test/v2", {"skip_verify": True})]),
        (
            {
                "hosts.toml": 'server = "a.test"\n[header]\n"x y" = ["\\"\\n😀\\u007f"]\n[host."https://a.test/v2"]'
            },
            {},
            [("https://a.test/v2", {}), ("https://a.test/v2/", {"header": {"x y": ['"\n😀\x7f']}})],
        ),
        # containerd ignores these files, and uses the certificates.
        ({"hosts.toml": "[host", "ca.crt": ""}, {"ca": ["../r.test/ca.crt"]}, []),
        ({"hosts.toml": f"{SITE}dial_timeout = 5", "ca.crt": ""}, {"ca": ["../r.test/ca.crt"]}, []),
    ],
)
def test_an_alias_has_the_originals_settings_and_leaves_no_trace(config, own, original, settings, hosts):
    for name, text in original.items():
        put(own / "r.test" / name, text)
    before = tree(own)

    write_hosts(config)

    assert alias_in(own) == (settings, hosts)
    assert write_hosts(config)[0] == []
    assert warnings() == []
    assert [one.state for one in show_hosts(config) if one.folder == ALIAS] == [HostsState.CURRENT]
    assert remove_hosts(config, marked_only=True)[1] == {}
    assert tree(own) == before


@pytest.mark.parametrize(
    "paths",
    [
        ["docker.io/ca.crt"],
        ["r.test:5000/ca.crt"],
        ["r.test/README"],
        ["r.test/ca.crt", "r.test:443/ca.crt"],
        ["r.test/ca.crt", "r.test_443_/ca.crt"],
        ["r.test/ca.crt", "_default/ca.crt"],
    ],
)
def test_no_alias_is_made_where_the_mirror_hides_nothing(config, own, paths):
    for path in paths:
        put(own / path)
    folders = {path.name for path in own.iterdir()}

    write_hosts(config)

    assert {path.name for path in own.iterdir()} == folders | {"_default"}
    assert not any("nerdctl" in file.read_text() for file in own.glob("*/hosts.toml"))
    assert warnings() == []


def test_a_directory_that_nerdctl_does_not_read_gets_no_alias(config, own):
    other = own.with_name("k3s")
    other.mkdir()
    put(other / "r.test/ca.crt")

    write_hosts(replace(config, hosts_dir=ConfigPath((other,))))

    assert {path.name for path in other.iterdir()} == {"r.test", "_default"}


def test_an_alias_goes_with_the_default_folder(config, own):
    put(own / "r.test/ca.crt")
    write_hosts(config)

    write_hosts(replace(config, registries=(RegistryUrl.parse("r.test"),)))

    assert [path.name for path in own.iterdir()] == ["r.test"]


def test_the_settings_are_never_hidden_between_two_steps(config, own, monkeypatch):
    put(own / "1.test/ca.crt")
    put(own / "r.test/ca.crt")

    def apply_and_check(step, access):
        disk.apply(step, access)
        assert len([*own.glob("*_443_")]) == 2 or not (own / "_default").exists()

    monkeypatch.setattr(files, "apply", apply_and_check)

    assert len(write_hosts(config)[0]) == len(remove_hosts(config)[0]) == 5


def test_an_alias_follows_its_original_and_gives_way_to_the_operator(config, own):
    put(own / "r.test/ca.crt")
    write_hosts(config)

    put(own / "r.test/hosts.toml", 'server = "a.test"\n[host]\n')
    assert len(warnings()) == 1
    write_hosts(config)
    assert alias_in(own) == ({}, [("https://a.test/v2", {})])

    put(own / "r.test:443/hosts.toml", SITE)
    write_hosts(config)
    assert not (own / ALIAS).exists()

    shutil.rmtree(own / "r.test:443")
    write_hosts(config)
    put(own / ALIAS / "hosts.toml", SITE)
    write_hosts(config)
    remove_hosts(config)
    assert (own / ALIAS / "hosts.toml").read_text() == SITE


@pytest.mark.parametrize("purged", [["_default"], [ALIAS], ["_default", ALIAS]])
@pytest.mark.parametrize("is_running", [False, True])
def test_a_tool_that_deletes_unknown_files_and_keeps_their_folders_does_no_harm(
    config, own, purged, is_running
):
    put(own / "r.test/hosts.toml", SITE)
    before = tree(own)
    write_hosts(config)
    written = tree(own)

    for name in purged:
        (own / name / "hosts.toml").unlink()
    if is_running:
        write_hosts(config, Settling(is_first=False).is_busy)
        assert hosts_in(own / ALIAS)[-1][0] == "https://site.test"
        write_hosts(config)
        assert tree(own) == written
    remove_hosts(config)

    assert tree(own) == before


@pytest.mark.parametrize("in_place", ["-i", "-i.bak"])
@pytest.mark.parametrize(
    "script",
    [
        "s/site.test/moved.test/",
        "s/r.test/moved.test/",
        r"/r\.test/d",
        r'/site.pem/a [host."https://added.test"]',
        "/site.pem/s/=//",
    ],
)
@pytest.mark.parametrize("is_running", [False, True])
def test_an_alias_stays_the_mirrors_when_a_script_edits_all_files(config, own, in_place, script, is_running):
    put(own / "r.test/hosts.toml", SITE)
    write_hosts(config)

    sed(own, in_place, script)
    if is_running:
        put(own / "r.test/hosts.toml", '[host."https://later.test"]\n')
        write_hosts(config)
        assert alias_in(own) == ({}, [("https://later.test", {})])
    remove_hosts(config, marked_only=True)

    assert [path.name for path in own.iterdir()] == ["r.test"]


def test_an_alias_without_its_comment_lines_is_removed(config, own):
    put(own / "r.test/hosts.toml", SITE)
    write_hosts(config)

    sed(own, "-i", "/^#/d")
    remove_hosts(config, marked_only=True)

    assert not (own / ALIAS).exists()


def test_an_edited_alias_of_release_0_17_is_rewritten_and_removed(config, own):
    put(own / "r.test/hosts.toml", SITE)
    before = tree(own)
    old = (
        "# >>> spegel-gossip folder 0123456789ab: `spegel-gossip hosts remove` takes these lines out again\n"
        '# A copy of "../r.test" for nerdctl. Edit the original instead.\n'
        'server = ""\n[host."https://edited.test"]\n# <<< spegel-gossip\n'
    )
    put(own / ALIAS / "hosts.toml", old)

    write_hosts(config)
    assert alias_in(own) == ({}, [("https://site.test", {"ca": "../r.test/site.pem"})])

    put(own / ALIAS / "hosts.toml", old)
    remove_hosts(config)
    assert tree(own) == before


@pytest.mark.parametrize(("source", "name"), [("r.test", ALIAS), ("_default", ALIAS), (ALIAS, "r.test:443")])
def test_the_operators_edited_copy_of_a_folder_is_kept(config, own, source, name):
    put(own / "r.test/hosts.toml", SITE)
    write_hosts(config)
    copy = (own / source / "hosts.toml").read_text()

    put(own / name / "hosts.toml", f'{copy}[host."https://own.test"]\n')
    put(own / name / "hosts.toml.bak", SITE)
    write_hosts(config)
    remove_hosts(config)

    assert hosts_in(own / name)[-1] == ("https://own.test", {})
    assert (own / name / "hosts.toml.bak").read_text() == SITE


def test_a_certificate_makes_an_aliass_folder_the_operators(config, own):
    put(own / "r.test/hosts.toml", SITE)
    write_hosts(config)
    sed(own, "-i", "s/site.test/moved.test/")

    put(own / ALIAS / "ca.crt")
    write_hosts(config)
    assert alias_in(own) == ({"ca": ["ca.crt"]}, [])

    remove_hosts(config)
    assert [path.name for path in (own / ALIAS).iterdir()] == ["ca.crt"]


def test_the_operators_empty_folder_for_port_443_is_respected(config, own):
    put(own / "r.test/ca.crt")
    (own / "r.test:443").mkdir()
    before = tree(own)

    write_hosts(config)

    assert not (own / ALIAS).exists()
    remove_hosts(config)
    assert tree(own) == before


@pytest.mark.parametrize(
    "text",
    [
        '[header]\nauthorization = "secret"',
        '[host."a.test".Header]\nauthorization = "secret"',
        'server = "x"\n[host."me:secret@a.test"]',
    ],
)
def test_only_the_owner_can_read_an_alias_with_a_secret(config, own, text):
    modes = []
    for content in (SITE, text):
        put(own / "r.test/hosts.toml", content)
        write_hosts(config)
        modes.append(stat.S_IMODE((own / ALIAS / "hosts.toml").stat().st_mode))

    assert modes == [0o644, 0o600]


@pytest.mark.parametrize("link", ["r.test", "r.test/hosts.toml"])
def test_an_original_behind_a_symlink_gets_an_alias(config, own, link):
    store = own.with_name("store")
    put(store / "hosts.toml", SITE)
    (own / link).parent.mkdir(exist_ok=True)
    (own / link).symlink_to(store / link.removeprefix("r.test").lstrip("/"))

    write_hosts(config)

    assert alias_in(own) == ({}, [("https://site.test", {"ca": "../r.test/site.pem"})])


def test_in_a_pod_a_link_to_an_unmounted_path_is_kept_or_reported(config, own, monkeypatch):
    for module in (disk, nerdctl):
        monkeypatch.setattr(module, "is_in_pod", lambda: True)
    (own / "r.test").mkdir()
    (own / "r.test/ca.crt").symlink_to(own.with_name("unmounted"))
    (own / "r.test/deleted.crt").symlink_to("../deleted.pem")
    (own / "linked.test").symlink_to(own.with_name("unmounted"))

    write_hosts(config)

    assert tomllib.loads((own / "r.test/hosts.toml").read_text())["ca"] == ["ca.crt"]
    assert alias_in(own) == ({"ca": ["../r.test/ca.crt"]}, [])
    assert [str(own / "linked.test") in one for one in warnings()] == [True]


@pytest.mark.parametrize("is_forwarded", [False, True])
def test_an_original_in_dockers_directory_gets_an_alias_with_the_mirror(config, own, later, is_forwarded):
    put(later / "r.test/ca.crt")

    write_hosts(replace(config, search_path=(own,), is_forwarded=is_forwarded))

    assert alias_in(own) == ({"ca": [str(later / "r.test/ca.crt")]}, [])
    assert hosts_in(own / ALIAS) == hosts_in(own / "_default")
    assert warnings() == []
    assert [path.name for path in later.rglob("*")] == ["r.test", "ca.crt"]


@pytest.mark.parametrize("name", ["r.test:5000", "r.test:443", "r.test_443_", "docker.io", "_default"])
def test_a_folder_that_no_alias_can_repair_is_reported_until_it_is_copied(config, own, later, name):
    put(later / name / "ca.crt")
    assert warnings() == []

    write_hosts(config)
    assert [path.name for path in own.iterdir()] == ["_default"]
    (finding,) = nerdctl.check_hidden(MIRROR)
    assert f"copy {later / name} into {own}" in finding.remedy

    shutil.copytree(later / name, own / name, dirs_exist_ok=True)
    write_hosts(config)
    assert warnings() == []


def test_an_alias_does_not_stand_in_the_way_of_the_config_path_link(config, own, later):
    put(later / "r.test/ca.crt")
    write_hosts(config)

    assert create_link(f"/{own.name}:/{later.name}", own.parent)


async def test_the_keeper_follows_a_new_folder_in_either_directory(config, own, later, nursery):
    await nursery.start(HostsKeeper(replace(config, recheck_interval=3600)).run)

    for directory, name in ((own, "a.test"), (later, "b.test")):
        put(directory / name / "hosts.toml", SITE)
        with trio.fail_after(30):
            while not await trio.Path(own / f"{name}_443_").exists():  # noqa: ASYNC110 - a file has no event
                await trio.sleep(0.01)


@pytest.mark.parametrize("settings", ['[host."http://cache.test"]\n', 'server = "http://r.test"\n'])
@pytest.mark.parametrize("is_in_later", [False, True])
def test_a_plain_http_host_is_neither_hidden_nor_copied(own, later, config, settings, is_in_later):
    put((later if is_in_later else own) / "r.test/hosts.toml", SITE)
    write_hosts(config)
    assert (own / ALIAS).exists()

    put((later if is_in_later else own) / "r.test/hosts.toml", settings)
    write_hosts(config)

    assert {path.name for path in own.iterdir()} <= {"r.test"}
    assert [one.folder for one in show_hosts(config) if f"{own}/r.test:443" in one.note] == ["_default"]

    (own / "r.test:443").mkdir()
    write_hosts(config)

    assert {path.name for path in own.iterdir()} - {"r.test"} == {"_default", "r.test:443"}


def test_a_listed_registry_gets_no_folder_that_hides_a_plain_http_host(own, later, config):
    put(later / "r.test/hosts.toml", '[host."http://cache.test"]\n')

    write_hosts(replace(config, registries=(RegistryUrl("https", "r.test"), RegistryUrl("https", "quay.io"))))

    assert [path.name for path in own.iterdir()] == ["quay.io"]


def test_a_default_folder_that_cannot_go_gets_no_alias_with_a_plain_http_host(own, config):
    put(own / "r.test/hosts.toml", '[host."http://cache.test"]\n')
    (own / "_default").mkdir()

    write_hosts(config)

    assert not (own / ALIAS).exists()
    assert ["nerdctl ignores" in one.summary for one in nerdctl.check_hidden(MIRROR)] == [True]


@pytest.mark.parametrize("name", ["docker.io", "r.test:5000", "_default"])
@pytest.mark.parametrize("settings", [SITE, 'server = "https://site.test"\n'])
@pytest.mark.parametrize("remedy", [shutil.copytree, lambda _original, folder: folder.mkdir()])
def test_hosts_that_no_alias_can_list_are_not_hidden(own, later, config, name, settings, remedy):
    write_hosts(config)
    put(later / name / "hosts.toml", settings)

    write_hosts(config)

    assert [*own.iterdir()] == []
    assert [one.folder for one in show_hosts(config) if str(later / name) in one.note] == ["_default"]

    remedy(later / name, own / name)
    write_hosts(config)

    assert MIRROR in (own / "_default/hosts.toml").read_text()


def test_a_folder_that_names_only_its_own_registry_withholds_nothing(own, later, config):
    put(later / "docker.io/hosts.toml", 'server = "https://registry-1.docker.io"\n')

    write_hosts(config)

    assert [path.name for path in own.iterdir()] == ["_default"]
