"""Skips a test whose prerequisites are missing, or fails it in CI."""

import os
from typing import NoReturn

import pytest


def not_run(reason: str) -> NoReturn:
    if os.environ.get("CI") == "true":
        pytest.fail(f"CI must run this, but {reason}")
    pytest.skip(f"not run: {reason}")
