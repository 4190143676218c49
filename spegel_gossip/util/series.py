"""Creates the time series of a labelled metric before their first event."""

from collections.abc import Iterable
from itertools import product

from prometheus_client.metrics import MetricWrapperBase


def start_at_zero(metric: MetricWrapperBase, **labels: Iterable[str]) -> None:
    """Export a zero for each combination of the labels' values.

    A series otherwise appears with its first event already counted, which `rate` and `increase` do not see.
    """
    for values in product(*labels.values()):
        metric.labels(**dict(zip(labels, values, strict=True)))
