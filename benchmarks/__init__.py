"""The benchmarks, which README.md in this folder describes. Run one with `scripts/bench NAME`."""

import sys
from pathlib import Path

# The benchmarks reuse the tests' lab, fakes and fault scenarios.
_TESTS = Path(__file__).resolve().parents[1] / "tests"
sys.path[:0] = [str(_TESTS), str(_TESTS / "support")]
