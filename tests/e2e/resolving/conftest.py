"""Nodes that pull through CRI from a registry with a token service."""

from contextlib import ExitStack

import pytest

from e2e.resolving.scenes import Bench
from lab.kubelet import enable_cri


@pytest.fixture(scope="module")
def cri_lab(shared_lab):
    enable_cri(shared_lab.nodes)
    return shared_lab


@pytest.fixture
def bench(cri_lab, monkeypatch, tmp_path):
    with ExitStack() as stack:
        stack.callback(cri_lab.end_nodes)
        bench = Bench(cri_lab, stack, monkeypatch, tmp_path)
        cri_lab.registry.start(tokens=bench.tokens)
        yield bench
