from collections.abc import Mapping
from pathlib import Path

import pytest

from spegel_gossip.errors import ConfigError, Explanation
from spegel_gossip.pullpath.hosts.document import WantedMirror, add_mirror
from spegel_gossip.pullpath.hosts.plan import (
    Folder,
    HostsState,
    RemoveFile,
    WriteFile,
    describe,
    hides,
    is_registry_folder,
    plan_remove,
    plan_write,
    wanted_folders,
)
from spegel_gossip.pullpath.hosts.values import RegistryUrl

MIRROR = "http://127.0.0.1:21500"
HUB = RegistryUrl("https", "docker.io")
LAN = RegistryUrl("http", "registry.lan:5000")
WISH = WantedMirror(mirror=MIRROR)
THEIRS = b'server = "https://elsewhere"\n'
NEW_FOLDER = add_mirror(None, WISH, {}, is_new_folder=True)
NEW_FILE = add_mirror(None, WISH, {}, is_new_folder=False)
MERGED = add_mirror(THEIRS, WISH, {}, is_new_folder=False)
OURS = Folder(NEW_FOLDER)
FOREIGN = Folder(THEIRS)
BROKEN = Folder(b"[host")
LINK = Folder(skip_reason=Explanation("hosts.toml is not a regular file"))
DIRECTORY = Path("/etc/containerd/certs.d")


def beneath(folders: Mapping[str, Folder]) -> dict[Path, Folder]:
    return {DIRECTORY / name: folder for name, folder in folders.items()}


def wanted(registries: tuple[RegistryUrl, ...], seen: Mapping[Path, Folder]) -> dict[Path, WantedMirror]:
    return wanted_folders(MIRROR, registries, [DIRECTORY], seen)


def wanted_names(registries: tuple[RegistryUrl, ...], folders: Mapping[str, Folder]) -> list[str]:
    return [path.name for path in wanted(registries, beneath(folders))]


@pytest.mark.parametrize(
    ("text", "url"),
    [
        ("https://ghcr.io", RegistryUrl("https", "ghcr.io")),
        ("http://registry.lan:5000/", LAN),
        ("ghcr.io", RegistryUrl("https", "ghcr.io")),
        ("registry.lan:5000", RegistryUrl("https", "registry.lan:5000")),
        ("https://registry-1.docker.io", HUB),
        ("https://[fd00::1]:5000", RegistryUrl("https", "[fd00::1]:5000")),
    ],
)
def test_a_registry_is_scheme_and_host(text: str, url: RegistryUrl) -> None:
    assert RegistryUrl.parse(text) == url
    assert RegistryUrl.parse(str(url)) == url


@pytest.mark.parametrize(
    "text",
    [
        "",
        "ftp://ghcr.io",
        "https://ghcr.io/v2",
        "https://me:pw@ghcr.io",
        "https://ghcr.io?x=1",
        "https://[::",
        "a b",
    ],
)
def test_an_invalid_registry_url_is_rejected(text: str) -> None:
    with pytest.raises(ConfigError):
        RegistryUrl.parse(text)


def test_without_registries_every_effective_folder_is_wanted() -> None:
    seen = dict.fromkeys(["_backup", "_default", "docker.io", "registry.lan_5000_", "..data"], FOREIGN)

    assert wanted_names((), seen) == ["_default", "docker.io", "registry.lan_5000_"]
    assert wanted_names((), {}) == ["_default"]


def test_with_registries_only_their_folders_are_wanted() -> None:
    wishes = wanted((HUB, LAN), beneath({"ghcr.io": FOREIGN}))

    assert {path.name: desired.registry for path, desired in wishes.items()} == {
        "docker.io": HUB,
        "registry.lan:5000": LAN,
    }


def test_the_folder_that_containerd_prefers_is_used_where_it_exists() -> None:
    assert wanted_names((LAN,), {"registry.lan_5000_": Folder()}) == ["registry.lan_5000_"]
    assert wanted_names((LAN,), {}) == ["registry.lan:5000"]


@pytest.mark.parametrize(
    ("name", "is_one"),
    [
        ("docker.io", True),
        ("registry.lan:5000", True),
        ("registry.lan_5000_", True),
        ("[fd00::1]_5000_", True),
        ("localhost", True),
        ("_default", False),
        ("_backup", False),
        ("..2026_01_01", False),
        ("lost found", False),
    ],
)
def test_a_registry_folder_is_known_by_its_name(name: str, is_one: bool) -> None:
    assert is_registry_folder(name) is is_one


def test_the_mirror_is_added_to_missing_empty_and_existing_folders() -> None:
    seen = beneath({"docker.io": Folder(), "ghcr.io": FOREIGN})

    assert plan_write(MIRROR, wanted((), seen), seen) == [
        WriteFile(DIRECTORY / "_default", NEW_FOLDER, None),
        WriteFile(DIRECTORY / "docker.io", NEW_FILE, None),
        WriteFile(DIRECTORY / "ghcr.io", MERGED, THEIRS),
    ]


def test_writing_again_does_nothing() -> None:
    seen = beneath({"_default": OURS, "docker.io": Folder(NEW_FILE), "ghcr.io": Folder(MERGED)})

    assert plan_write(MIRROR, wanted((), seen), seen) == []


@pytest.mark.parametrize("folder", [BROKEN, LINK])
def test_uneditable_folders_are_skipped(folder: Folder) -> None:
    seen = beneath({"_default": folder, "quay.io": folder})

    assert plan_write(MIRROR, wanted((), seen), seen) == []
    assert plan_remove(MIRROR, seen) == []


def test_the_mirror_is_removed_from_folders_that_are_no_longer_wanted() -> None:
    seen = beneath(
        {"_default": OURS, "ghcr.io": Folder(MERGED), "quay.io": Folder(NEW_FILE), "docker.io": FOREIGN}
    )

    assert (
        plan_write(MIRROR, {}, seen)
        == plan_remove(MIRROR, seen)
        == [
            RemoveFile(DIRECTORY / "_default", NEW_FOLDER, with_folder=True),
            WriteFile(DIRECTORY / "ghcr.io", THEIRS, MERGED),
            RemoveFile(DIRECTORY / "quay.io", NEW_FILE, with_folder=False),
        ]
    )


def test_every_folder_is_described_with_its_state() -> None:
    seen = beneath(
        {"_default": OURS, "a": FOREIGN, "b": BROKEN, "d": Folder(MERGED), "y": OURS, "z": FOREIGN}
    )
    wishes = {DIRECTORY / name: WISH for name in ("_default", "a", "b", "c", "d")}

    states = [
        (entry.folder, entry.state, entry.is_wanted) for entry in describe(MIRROR, wishes, [DIRECTORY], seen)
    ]

    assert states == [
        ("_default", HostsState.CURRENT, True),
        ("a", HostsState.OUTDATED, True),
        ("b", HostsState.FOREIGN, True),
        ("c", HostsState.MISSING, True),
        ("d", HostsState.CURRENT, True),
        ("y", HostsState.OUTDATED, False),
        ("z", HostsState.FOREIGN, False),
    ]


def test_spegels_leftovers_are_reported() -> None:
    spegels = b"[host.'http://10.0.0.7:30020']\ncapabilities = ['pull', 'resolve']\ndial_timeout = '200ms'\n"
    merged = add_mirror(spegels, WISH, {}, is_new_folder=False)
    seen = beneath({"_backup": Folder(), "_default": Folder(merged)})

    entries = {entry.folder: entry for entry in describe(MIRROR, wanted((), seen), [DIRECTORY], seen)}

    assert entries["_default"].state is HostsState.CURRENT
    assert "Spegel" in entries["_default"].note
    assert not entries["_backup"].is_wanted
    assert "Spegel" in entries["_backup"].note


def test_a_file_in_which_the_operator_lists_the_mirror_is_current() -> None:
    by_hand = f'[host."{MIRROR}"]\n  capabilities = ["pull"]\n'.encode()

    (entry,) = describe(MIRROR, {DIRECTORY: WISH}, [DIRECTORY], {DIRECTORY: Folder(by_hand)})

    assert entry.state is HostsState.CURRENT
    assert "already lists" in entry.note


@pytest.mark.parametrize(
    ("folder", "later", "is_hidden"),
    [
        ("_default", ["ghcr.io"], True),
        ("_default", ["_backup"], False),
        ("ghcr.io", ["_default"], True),
        ("ghcr.io", ["quay.io"], False),
        ("registry.lan:5000", ["registry.lan_5000_"], True),
    ],
)
def test_a_folder_hides_the_later_folders_that_apply_to_its_registries(folder, later, is_hidden):
    assert hides(folder, later) is is_hidden


@pytest.mark.parametrize(
    ("folder", "is_kept"), [(OURS, False), (Folder(NEW_FOLDER, {"ca": ["ca.crt"]}), True), (Folder(), True)]
)
def test_a_folder_that_only_the_mirror_uses_is_replaced_by_the_default(folder, is_kept):
    assert ("ghcr.io" in wanted_names((), {"ghcr.io": folder})) is is_kept


def test_the_default_folder_never_names_one_registry_as_its_server():
    assert wanted((HUB,), beneath({"_default": FOREIGN})) == {DIRECTORY / "_default": WISH}


def test_each_row_says_why_its_folder_lacks_the_mirror():
    seen = beneath({"docker.io": Folder(), "a.lan_1_": FOREIGN, "a.lan:1": FOREIGN})

    empty, unlisted, hidden = describe(MIRROR, wanted((HUB,), seen), [DIRECTORY], seen)

    assert empty.state is HostsState.MISSING
    assert "is not mirrored" in unlisted.note
    assert f"reads {DIRECTORY}/a.lan_1_ instead" in hidden.note
