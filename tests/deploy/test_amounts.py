"""The chart refuses exactly those sizes, percentages and durations that the mirror would exit on."""

import json
import re

import pytest

from spegel_gossip.config.values import parse_free_space, parse_interval, parse_size
from spegel_gossip.errors import ConfigError
from spegel_gossip.oci.tag_policy import TagPolicies

PARSERS = {
    "keepLayersBudget": parse_size,
    "minFreeSpace": parse_free_space,
    "spareBudget": parse_size,
    "spareDelay": parse_interval,
    "spareTtl": parse_interval,
}
TEXTS = (
    "25|0|00|0%|25 %|100.0%|100.5%|25%%|1,5G|1.5|1.5B|1.5gi|20 GiB |20B|0GiB|0.0001K|0.001K|1PiB|1e9|5m|5 i|"
    "1.G|1.2.3G|0s|0h1ms|1h30m|30m1h|1w 2 Days|1y|1234567890|1234567890123456"
)


def refused_values(render, values):
    try:
        render(*(f"--set-json={name}={json.dumps(section)}" for name, section in values.items()))
    except ValueError as exc:
        return set(re.findall(r"(?m)^- \w+\.(\w+): ", str(exc))) or str(exc)
    return set()


def is_refused(parse, text):
    try:
        parse(text)
    except ConfigError:
        return True
    return False


@pytest.mark.parametrize("text", TEXTS.split("|"))
def test_the_chart_and_the_mirror_refuse_the_same_texts(render, text):
    values = dict.fromkeys(PARSERS, text) | {"tagPolicies": [f"a=b=fresh:{text}"]}
    parsers = PARSERS | {"tagPolicies": TagPolicies.parse}

    refused = refused_values(render, {"spegelGossip": values})

    assert refused == {name for name, parse in parsers.items() if is_refused(parse, values[name])}


@pytest.mark.parametrize(
    ("values", "refused"),
    [
        ({"spegelGossip": {"keepLayersBudget": 20, "spareDelay": 20, "minFreeSpace": 0}}, set()),
        ({"spegelGossip": {"spareBudget": 1.5, "spareTtl": 10**9}}, {"spareBudget", "spareTtl"}),
        ({"startupTaint": {"enabled": True, "timeoutSeconds": 10**9}}, {"timeoutSeconds"}),
        ({"cleanup": {"timeoutSeconds": 10**9}}, {"timeoutSeconds"}),
        ({"serviceMonitor": {"enabled": True, "interval": "60"}}, {"interval"}),
        ({"serviceMonitor": {"enabled": True, "interval": "1min"}}, {"interval"}),
        ({"serviceMonitor": {"enabled": True, "scrapeTimeout": "1.5s"}}, {"scrapeTimeout"}),
        ({"serviceMonitor": {"interval": "60"}}, set()),
    ],
)
def test_numbers_and_other_durations_are_checked_where_they_are_used(render, values, refused):
    assert refused_values(render, values) == refused
