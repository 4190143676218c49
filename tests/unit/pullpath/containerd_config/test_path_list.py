"""tests/e2e/platforms/test_as_shipped.py has real containerds of both kinds."""

import pytest

from fakes.configured_containerd import ConfiguredContainerd
from spegel_gossip.pullpath.containerd_config.path_list import PathListTester, shows_split

NOTHING = "dial tcp 127.0.0.1:0: connect: connection refused"


@pytest.mark.parametrize("config_path", ["/a:/b", "/a://b/"])
@pytest.mark.parametrize(
    ("error", "expected"),
    [
        ("stat /a/127.0.0.1_000_: file name too long", True),
        ("stat /b/127.0.0.1_000_: file name too long", True),
        ("stat /a:/b/127.0.0.1_000_: file name too long", False),
        ("dial tcp 127.0.0.1:0: connect: connection refused", False),
        (f'failed to resolve reference "a": {NOTHING}', True),
        ("no space left on device", None),
        ("Deadline Exceeded", None),
    ],
)
def test_only_the_search_for_hosts_toml_shows_whether_the_list_is_split(config_path, error, expected):
    assert shows_split(error, config_path) is expected


@pytest.mark.parametrize("error", ["no space left on device", "Deadline Exceeded", ""])
def test_an_inconclusive_test_is_not_repeated(tmp_path, error):
    tester, containerd, config_path = (
        PathListTester(),
        ConfiguredContainerd(tmp_path, pull_error=error),
        f"{tmp_path}/a:{tmp_path}/b",
    )

    results = [tester.is_split(containerd, config_path) for _ in range(2)]
    (tmp_path / "a").mkdir()
    results.append(tester.is_split(containerd, config_path))

    assert (results, containerd.pulls) == ([None] * 3, 1)


def test_an_edit_that_containerd_has_not_loaded_costs_no_test(tmp_path):
    tester, containerd = (
        PathListTester(),
        ConfiguredContainerd(tmp_path, pull_error=f"stat {tmp_path}/127.0.0.1_000_: file name too long"),
    )
    loaded, edited = f"{tmp_path}:{tmp_path}/b", f"{tmp_path}/c:{tmp_path}/d"

    results = [tester.is_split(containerd, one) for one in (loaded, edited, edited, loaded)]

    assert (results, containerd.pulls) == ([True, None, None, True], 1)


def test_a_test_before_any_directory_exists_is_repeated_once(tmp_path):
    tester, containerd, directory = (
        PathListTester(),
        ConfiguredContainerd(tmp_path, pull_error=NOTHING),
        tmp_path / "a",
    )
    config_path = f"{directory}:{tmp_path}/b"
    results = [tester.is_split(containerd, config_path) for _ in range(2)]

    containerd.pull_error = f"stat {directory}/127.0.0.1_000_: file name too long"
    for change in (directory.mkdir, directory.rmdir, directory.mkdir):
        change()
        results.append(tester.is_split(containerd, config_path))

    assert (results, containerd.pulls) == ([False, False, True, True, True], 2)
