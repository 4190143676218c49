import pytest

from fakes.virtual_time import install_clock, running_clock  # noqa: F401


@pytest.fixture
def virtual_time(monkeypatch):
    return install_clock(monkeypatch)
