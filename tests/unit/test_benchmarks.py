"""The benchmarks still import, and their harness keeps the results of separate runs."""

import importlib
import json
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.fixture(autouse=True)
def _importable(monkeypatch):
    monkeypatch.syspath_prepend(ROOT)


def make_bench(*arguments, **options):
    return importlib.import_module("benchmarks.harness").Bench(*arguments, **options)


def test_every_module_imports_and_every_result_file_has_a_benchmark():
    names = [path.stem for path in ROOT.glob("benchmarks/[a-z]*.py")]
    for name in names:
        importlib.import_module(f"benchmarks.{name}")
    assert {path.stem for path in ROOT.glob("benchmarks/results/*.json")} < set(names)


def test_a_run_replaces_only_the_parts_that_it_completes(tmp_path):
    path = tmp_path / "result.json"
    for commit, divisors in (
        ("old", {"skipped": 1, "failed": 1, "rerun": 1}),
        ("new", {"failed": 0, "rerun": 2}),
    ):
        bench = make_bench(path, commit)
        for part, divisor in divisors.items():
            with bench.part(part):
                bench.figure("seconds", 1 / divisor)
    saved = {
        name: (part["commit"], part["figures"]["seconds"])
        for name, part in json.loads(path.read_text()).items()
    }
    assert saved == {"skipped": ("old", 1), "failed": ("old", 1), "rerun": ("new", 0.5)}
    assert bench.failed_parts == ["failed"]


@pytest.mark.parametrize(
    ("only", "expected"),
    [
        ("", ["cold-ours", "cold-spegel", "cold_1.6-ours"]),
        ("cold", ["cold-ours", "cold-spegel"]),
        ("*-ours", ["cold-ours", "cold_1.6-ours"]),
        ("cold-spegel,cold_1.6", ["cold-spegel", "cold_1.6-ours"]),
    ],
)
def test_parts_are_selected_by_prefix_or_pattern(only, expected):
    bench = make_bench(None, "commit", only=only)
    assert list(filter(bench.wants, ["cold-ours", "cold-spegel", "cold_1.6-ours"])) == expected


def test_a_withdrawn_target_is_saved_but_not_missed(tmp_path):
    bench = make_bench(path := tmp_path / "result.json", "commit", withdrawn=["cold: seconds"])
    for part in ("cold", "warm"):
        with bench.part(part):
            bench.at_most("seconds", 3, 2)

    assert bench.missed_targets == ["warm: seconds"]
    assert json.loads(path.read_text())["cold"]["withdrawn"] == {"seconds": {"value": 3, "limit": "<= 2"}}


@pytest.mark.parametrize("path", sorted(ROOT.glob("benchmarks/results/*.json")), ids=lambda path: path.stem)
def test_every_saved_target_is_met_or_withdrawn_with_a_reason(path):
    missed, withdrawn = [], []
    for name, part in json.loads(path.read_text()).items():
        missed += [f"{name}: {key}" for key, target in part["targets"].items() if not target["ok"]]
        withdrawn += [f"{name}: {key}" for key in part.get("withdrawn", ())]

    assert missed == []
    assert sorted(withdrawn) == sorted(
        importlib.import_module("benchmarks.harness").withdrawn_targets(path.stem)
    )


def test_the_chart_shows_the_saved_results():
    chart = importlib.import_module("benchmarks.chart")
    assert chart.CHART.read_text() == chart.render(), "run python -m benchmarks.chart"
