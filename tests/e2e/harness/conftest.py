"""A containerd with CRI, for the tests of its undocumented behaviour."""

from contextlib import ExitStack

import pytest

from e2e.harness.behaviour import Scene
from lab.kubelet import enable_cri


@pytest.fixture(scope="module")
def cri_lab(shared_lab):
    shared_lab.reset()
    enable_cri(shared_lab.nodes)
    return shared_lab


@pytest.fixture
def scene(cri_lab, tmp_path):
    with ExitStack() as stack:
        yield Scene(cri_lab, stack, tmp_path)
