"""containerd runs with `registry.mirrors` from a main file that the chart's pod cannot find."""

import pytest

from lab.platforms import platform_like
from lab.process import wait_until

IS_STOCK = True
SINCE = "2.0"
NODES = 1

pytestmark = pytest.mark.differs_by_version

MIRRORS = 'registry.mirrors."cache.lab".endpoint = ["https://cache.lab"]\n'


def test_doctor_fails_with_a_remedy_that_says_what_it_does_not_know(lab, boot):
    (node,) = boot(platform_like("kubeadm", config="/etc/own.toml", settings=MIRRORS), count=1)
    lab.start_nodes(nodes=[node])

    def failures():
        return [one for one in node.admin("/findings")["findings"] if one["level"] == "fail"]

    wait_until(failures, what="a failure", logs=[node.log])
    (finding,) = failures()
    assert finding["remedy"].startswith("first look for registry.mirrors")
    for words in ("makes the node NotReady", "config_path =", "its registry.mirrors differs"):
        assert words in finding["remedy"]
    assert not finding["diff"]
