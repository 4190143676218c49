"""The steps of scripts/install. Each can be interrupted, and repeated by the next run."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from spegel_gossip.cli.output import print_line

ROOT = Path(__file__).resolve().parents[2]
CHART = ROOT / "deploy" / "chart"
RELEASE = "spegel-gossip"

type Manifest = Mapping[str, Any]
type Node = Mapping[str, Any]
type Pod = Mapping[str, Any]


def step(text: str) -> None:
    """Announce the next step."""
    print_line(f"==> {text}")
