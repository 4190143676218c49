"""Checks the package's version."""

import re
from pathlib import Path

from spegel_gossip.version import __version__


def test_chart_and_changelog_name_this_release() -> None:
    """`members` uses the version to distinguish nodes of different releases."""
    root = Path(__file__).resolve().parents[2]
    chart = (root / "deploy/chart/Chart.yaml").read_text()
    latest = re.search(r"^## (\d\S*)", (root / "CHANGELOG.md").read_text(), re.MULTILINE)

    assert re.findall(r"^(?:appVersion|version): (\S+)$", chart, re.MULTILINE) == [__version__] * 2
    assert latest is not None
    assert latest[1] == __version__
