"""Checks the package's version and the runtime versions that it requires."""

import re
import sys
from pathlib import Path

import spegel_gossip
from spegel_gossip.version import __version__

API = Path(spegel_gossip.__file__).parent / "stores" / "containerd" / "api"


def version_in(file: str, pattern: str) -> tuple[int, ...]:
    found = re.search(rf"{pattern}([0-9.]+)", (API / file).read_text())
    assert found is not None, f"{file} does not say what it was made with: run scripts/test lint"
    return tuple(map(int, found[1].split(".")))


def test_the_containerd_stubs_load_beside_older_runtimes() -> None:
    """Generated code refuses runtimes that are older than its tools."""
    # No older tools are built for Python 3.15.
    protobuf, grpcio = ((8,), (1, 85)) if sys.version_info >= (3, 15) else ((7,), (1, 76))

    assert version_in("types_pb2.py", "Protobuf Python Version: ") < protobuf
    assert version_in("content_pb2_grpc.py", "GRPC_GENERATED_VERSION = '") < grpcio


def test_chart_and_changelog_name_this_release() -> None:
    """`members` uses the version to distinguish nodes of different releases."""
    root = Path(__file__).resolve().parents[2]
    chart = (root / "deploy/chart/Chart.yaml").read_text()
    latest = re.search(r"^## (\d\S*)", (root / "CHANGELOG.md").read_text(), re.MULTILINE)

    assert re.findall(r"^(?:appVersion|version): (\S+)$", chart, re.MULTILINE) == [__version__] * 2
    assert latest is not None
    assert latest[1] == __version__
