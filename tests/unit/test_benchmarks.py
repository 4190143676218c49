"""The benchmarks still import, their harness keeps separate runs, and the manual shows what it saved."""

import importlib
import json
import socket
import sys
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


def test_only_a_parts_latest_result_can_miss_a_target():
    bench = make_bench(None, "commit")
    for part, copies in ("improves", 2), ("improves", 1), ("worsens", 1), ("worsens", 2):
        with bench.part(part):
            bench.at_most("copies", copies, 1)
    assert bench.missed_targets == {"improves": [], "worsens": ["copies"]}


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


def test_the_table_of_missed_targets_has_exactly_the_saved_misses(tmp_path):
    bench = make_bench(tmp_path / "herds.json", "commit")
    with bench.part("four-ours"):
        bench.at_most("copies", 1.5, 1.1)
        bench.at_most("seconds", 4, 5)
    results = importlib.import_module("benchmarks.saved").Results(tmp_path)

    rows = importlib.import_module("benchmarks.tables").render("missed", results).splitlines()[2:]

    assert rows == ["| `herds` | `four-ours` | copies | 1.5 | `<= 1.1` |"]


def test_another_python_than_the_images_measures_nothing_that_it_would_save(monkeypatch, capsys):
    harness, measured = importlib.import_module("benchmarks.harness"), []
    monkeypatch.setattr(sys, "version", "3.15.1 (main, Jan  1 2027) [GCC 16]")
    monkeypatch.setattr(sys, "argv", ["herds"])

    with pytest.raises(SystemExit):
        harness.run("herds", "", measured.append)

    assert measured == []
    assert "Run `scripts/bench herds`" in capsys.readouterr().err


def test_parallel_requests_count_as_one_round_trip_and_late_ones_as_none():
    def packet(address="10.0.0.2", *, flags=0x10, data=b""):
        header = bytes([0x45, *bytes(8), socket.IPPROTO_TCP, *bytes(6)]) + socket.inet_aton(address)
        return header + bytes([*bytes(12), 0x50, flags, *bytes(6)]) + data

    packets = [
        (0.0, packet(flags=0x02)),
        (0.5, packet(flags=0x02)),
        (1.1, packet(data=b"GET")),
        (2.2, packet()),
        (3.3, packet("10.0.0.3", data=b"for a peer")),
        (4.5, packet(data=b"answered after the end")),
    ]
    count = importlib.import_module("benchmarks.round_trips").serial_round_trips

    assert count(packets, "10.0.0.2", round_trip=1, ended_at=5) == 2


def test_the_pages_and_the_chart_show_the_saved_results():
    files = importlib.import_module("benchmarks.tables").rendered_files()
    assert [path.name for path, text in files.items() if path.read_text() != text] == [], (
        "run scripts/make performance"
    )


def test_a_table_names_each_release_machine_and_interpreter_that_it_shows(tmp_path):
    for name, (release, machine) in {"a": ("1.0", "2 x Old"), "b": ("2.0", "2 x New")}.items():
        part = {"release": release, "machine": f"{machine}, 8 GiB", "load": 1, "figures": {"s": [1, 2, 9]}}
        part |= {"interpreter": f"Python {release}", "targets": {}}
        unused = part | {"release": "0.1"}
        (tmp_path / f"{name}.json").write_text(json.dumps({"shown": part, "unused": unused}))
    results = importlib.import_module("benchmarks.saved").Results(tmp_path)

    assert [results.median(name, "shown", "s") for name in "ab"] == [2, 2]
    assert results.origin() == (
        "`a` measured spegel-gossip 1.0 with Python 1.0 (CPUs: 2 x Old). "
        "`b` measured spegel-gossip 2.0 with Python 2.0 (CPUs: 2 x New)."
    )


def test_a_benchmark_that_was_partly_run_again_names_the_parts_of_each_release(tmp_path):
    releases = {"cold-ours": "0.10.0", "cold-spegel": "0.10.0", "held-ours": "0.10.0", "held-spegel": "0.9.0"}
    common = {"machine": "CPU", "interpreter": "Python", "figures": {"s": 1}, "targets": {}}
    parts = {part: common | {"release": release} for part, release in releases.items()}
    (tmp_path / "a.json").write_text(json.dumps(parts))
    results = importlib.import_module("benchmarks.saved").Results(tmp_path)
    for part in parts:
        results.median("a", part, "s")

    assert results.origin() == (
        "`a` (`held-spegel`) measured spegel-gossip 0.9.0 with Python (CPUs: CPU). "
        "`a` (`cold`, `held-ours`) measured spegel-gossip 0.10.0 with Python (CPUs: CPU)."
    )
