"""A header in `registry.headers` may be an API key, so a secret's grant holds only together with it."""

import pytest

from e2e.logins.private_images import POLICY, hold, image_id, wait_grants
from lab.kubelet import enable_cri, pull
from lab.tokens import LOGIN

SINCE = "2.0"
pytestmark = pytest.mark.differs_by_version

HEADERS = '[plugins."io.containerd.cri.v1.images".registry.headers]\nX-Api-Key = ["the-nodes-key"]\n'


@pytest.mark.parametrize(
    "is_hidden_on_holder", [True, pytest.param(False, marks=pytest.mark.matrix)], ids=["holder", "others"]
)
def test_headers_that_have_left_the_file_still_bind_a_grant(lab, tokens, is_hidden_on_holder):
    holder, alike, plain = lab.nodes
    holder.containerd.more_config = alike.containerd.more_config = HEADERS
    enable_cri([holder, alike])
    for node in (holder, plain) if is_hidden_on_holder else (alike,):
        node.containerd.config.write_text(node.containerd.config.read_text().replace(HEADERS, ""))
    lab.start_nodes(POLICY)
    name, image = hold(lab, holder, seed=18_750)
    wait_grants(holder, 1)
    for node in (alike, plain):
        node.wait_covered(name)
    lab.registry.stop()

    assert [pull(node, name, LOGIN).image_id for node in (plain, alike)] == [None, image_id(image)]
