"""Runs the first node of a cluster, whose only seed is itself."""

import json
from pathlib import Path

from lab.node import PROGRAM
from lab.page import read_page
from lab.ports import free_ports
from lab.process import Process, wait_until
from lab.urls import read_url


def test_the_first_node_is_its_own_seed_and_reports_no_problems(tmp_path: Path) -> None:
    registry, peer, status = free_ports(3)
    options = ["--plaintext", "--store", "layout", "--state-dir", str(tmp_path), "--node-name", "a"]
    for name, port in (("registry", registry), ("peer", peer), ("status", status)):
        options += [f"--{name}-listen", f"127.0.0.1:{port}"]
    log = tmp_path / "node.log"

    def ask(path: str) -> bytes:
        return read_url(f"http://127.0.0.1:{status}/{path}")

    def level_of_seeds() -> str | None:
        try:
            ask("readyz")  # 503 until every listener is open
            findings = json.loads(read_page(tmp_path, "/api/findings.json")[1])["findings"]
        except OSError:
            return None  # not up yet
        return next((one["level"] for one in findings if one["check"] == "seeds"), None)

    process = Process([str(PROGRAM), "run", "--seed", f"127.0.0.1:{peer}", *options], log=log)
    try:
        wait_until(lambda: level_of_seeds() == "ok", what="the node to know itself", logs=[log])
        assert b"seed" not in ask("readyz")
        # Counters must start at 0, or Prometheus misses the increase before its first scrape.
        metrics = ask("metrics").decode().splitlines()
    finally:
        process.stop()

    assert 'spegel_gossip_registry_sent_bytes_total{kind="blob",outcome="peer"} 0.0' in metrics
    assert 'spegel_gossip_transfer_arrived_bytes_total{origin="complete"} 0.0' in metrics
