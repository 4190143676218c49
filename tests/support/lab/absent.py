"""Skips a test whose prerequisites are missing. With CI=true, tests/conftest.py makes that a failure."""

from typing import NoReturn

import pytest


def not_run(reason: str) -> NoReturn:
    pytest.skip(f"not run: {reason}")
