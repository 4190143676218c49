import pytest

from fakes.virtual_time import install_clock


@pytest.fixture
def virtual_time(monkeypatch):
    return install_clock(monkeypatch)
