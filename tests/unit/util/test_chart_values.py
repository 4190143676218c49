import pytest

from spegel_gossip.diagnostics.admin.shapes import finding_shape
from spegel_gossip.util.chart_values import CHART_ENVVAR, with_chart_values
from spegel_gossip.util.findings import Check


@pytest.mark.parametrize(
    ("summary", "remedy", "note"),
    [
        ("--zone", "correct --seed-dns a:1, or --seed-dns b:1", "clusterDomain sets --seed-dns"),
        ("", "set --seed or --zone", "discovery.seeds sets --seed and zone sets --zone"),
        ("", "give `--no-keep-layers`", "spegelGossip.keepLayers sets --keep-layers"),
        ("--warm matches nothing", "change the pattern", "spegelGossip.warm sets --warm"),
        ("", "run `ctr images pull --hosts-dir`, with --force, for a--zone", ""),
    ],
)
def test_a_remedy_names_the_values_once_and_only_under_the_chart(monkeypatch, summary, remedy, note):
    finding = Check.SETTINGS.warn(summary, remedy)
    assert finding_shape(finding)["remedy"] == remedy

    monkeypatch.setenv(CHART_ENVVAR, "true")
    shown = finding_shape(finding)["remedy"]

    assert shown == (f"{remedy} (in the chart, {note})" if note else remedy)
    assert with_chart_values(shown) == shown
    assert finding_shape(Check.SETTINGS.ok(summary))["remedy"] == ""
