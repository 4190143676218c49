"""Formats saved figures for the cells of a table."""

from collections.abc import Sequence
from statistics import median

from benchmarks.saved import Results

WIDE_RANGE = 1.5
"""A time shows its range if the slowest round took this many times as long as the fastest."""


def spread(values: Sequence[float], digits: int = 2) -> str:
    """Return the median, with the range if the rounds differ."""
    low, middle, high = (f"{pick(values):.{digits}f}" for pick in (min, median, max))
    return middle if low == high else f"{middle} ({low}\N{EN DASH}{high})"


def with_wide_range(values: Sequence[float], digits: int = 1) -> str:
    """Return the median, with the range if the median alone would mislead."""
    if max(values) >= WIDE_RANGE * min(values):
        return spread(values, digits)
    return f"{median(values):.{digits}f}"


def megabytes(layers: Sequence[int]) -> str:
    return f"{sum(layers) / 1e6:.0f} MB"


def timed(saved: Results, benchmark: str, part: str, seconds: str, copies: str) -> str:
    times = saved.values(benchmark, part, seconds)
    if median(times) < 1:
        digits = 2
    elif median(times) < 20:
        digits = 1
    else:
        digits = 0
    shown = f"{round(saved.median(benchmark, part, copies), 1):g}"
    return f"{with_wide_range(times, digits)} s, {shown} {'copy' if shown == '1' else 'copies'}"
