"""When the mirror reads a registry's hosts.toml again."""

import pytest

from spegel_gossip.pullpath.model import HOSTS_TTL, PullPath
from spegel_gossip.swim.address import Address


@pytest.mark.parametrize(
    ("seconds", "has_pull_begun", "expected"),
    [(0, False, "old"), (0, True, "new"), (HOSTS_TTL, False, "new")],
)
async def test_hosts_are_reused_only_briefly_and_within_a_pull(
    tmp_path, mock_clock, seconds, has_pull_begun, expected
):
    (tmp_path / "r.test").mkdir()
    (file := tmp_path / "r.test/hosts.toml").write_text('server = "https://old.test"\n[host]\n')
    path = PullPath(hosts_dirs=[tmp_path], mirror=Address("127.0.0.1", 21500), containerd_address=tmp_path)
    await path.endpoints_of("r.test")

    file.write_text('server = "https://new.test"\n[host]\n')
    mock_clock.jump(seconds)
    if has_pull_begun:
        path.recent_hosts.forget()

    assert [host.url for host in await path.endpoints_of("r.test")] == [f"https://{expected}.test/v2"]
