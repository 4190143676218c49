"""The benchmarks, which README.md in this folder describes. Run one with `scripts/bench NAME`."""

import sys
from pathlib import Path

# The benchmarks reuse the tests' lab, fakes and fault scenarios.
_ROOT = Path(__file__).resolve().parents[1]
sys.path[:0] = [str(_ROOT / folder) for folder in ("tests", "tests/support")]
