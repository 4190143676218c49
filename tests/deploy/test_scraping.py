"""A real Prometheus, configured from the chart's ServiceMonitor and PrometheusRule without the operator."""

from contextlib import ExitStack

import pytest
import yaml

from deploy.grafana import Grafana
from deploy.prometheus import running_prometheus
from kube.documents import code_block
from lab.node import PROGRAM
from lab.ports import free_ports
from lab.process import Process, wait_until


@pytest.fixture
def monitoring(render, tmp_path):
    """Return the objects that the manual's values add, by kind, if kube-prometheus-stack selects them."""
    file = tmp_path / "values.yaml"
    file.write_text(code_block("docs/monitoring.md", "serviceMonitor", language="yaml"))

    def selected(*values):
        objects = render(f"--values={file}", *(f"--set=serviceMonitor.{one}" for one in values))
        return {
            one["kind"]: one["spec"]
            for one in objects
            if one["metadata"]["labels"].get("release") == "kube-prometheus-stack"
        }

    return selected


def scrape_config(objects):
    (endpoint,) = objects["ServiceMonitor"]["endpoints"]
    names = {"path": "metrics_path", "interval": "scrape_interval", "scrapeTimeout": "scrape_timeout"}
    relabelings = [
        {"source_labels": one["sourceLabels"], "target_label": one["targetLabel"]}
        for one in endpoint["relabelings"]
    ]
    config = {"job_name": "mirror-spegel-gossip", "relabel_configs": relabelings}
    return config | {names[key]: value for key, value in endpoint.items() if key in names}


@pytest.mark.parametrize(
    ("values", "timeout"),
    [
        ("", "30s"),
        ("interval=15s", "15s"),
        ("interval=15s scrapeTimeout=30s", "15s"),
        ("interval=15s scrapeTimeout=5s", "5s"),
        ("interval=900ms", "900ms"),
        ("interval=1m30s scrapeTimeout=80s", "80s"),
        ("scrapeTimeout=2m", "60s"),
        ("interval=", None),
        ("interval=null scrapeTimeout=5s", "5s"),
    ],
)
def test_the_scrape_timeout_fits_the_interval(monitoring, promtool, tmp_path, values, timeout):
    job = scrape_config(monitoring(*values.split()))
    (tmp_path / "config").write_text(
        yaml.safe_dump({"global": {"scrape_interval": "15s"}, "scrape_configs": [job]})
    )

    done = promtool("check", "config", str(tmp_path / "config"))

    assert done.returncode == 0, done.stderr
    assert job.get("scrape_timeout") == timeout


@pytest.fixture
def targets(tmp_path):
    """Real mirrors: two in the cluster east, and one in west."""
    ports, seeds, found = iter(free_ports(9)), {}, []
    with ExitStack() as stack:
        for cluster, node in (("east", "a"), ("east", "b"), ("west", "a")):
            listeners = {name: f"127.0.0.1:{next(ports)}" for name in ("registry", "peer", "status")}
            state = tmp_path / f"{cluster}-{node}"
            argv = [str(PROGRAM), "run", "--plaintext", "--store=layout", f"--state-dir={state}"]
            argv += [f"--node-name={node}", f"--seed={seeds.setdefault(cluster, listeners['peer'])}"]
            argv += [f"--{name}-listen={address}" for name, address in listeners.items()]
            stack.callback(Process(argv, log=state.with_suffix(".log")).kill)
            labels = {"cluster": cluster, "__meta_kubernetes_pod_node_name": node}
            found.append({"targets": [listeners["status"]], "labels": labels})
        yield found


@pytest.mark.usefixtures("promtool")
def test_two_healthy_clusters_are_scraped_and_raise_no_warning(monitoring, targets, tmp_path):
    objects = monitoring("interval=2s")
    (tmp_path / "rules.yaml").write_text(yaml.safe_dump(objects["PrometheusRule"]))
    config = {
        "rule_files": ["rules.yaml"],
        "scrape_configs": [scrape_config(objects) | {"static_configs": targets}],
    }

    with running_prometheus(tmp_path, config) as prometheus:
        times = []

        def have_joined():
            # Later queries use this time, so that a scrape that times out cannot change their results.
            times[:] = prometheus.values("vector(time() - 3)")
            return prometheus.values('spegel_gossip_members{state="alive",node=~"a|b"}', *times) == [1, 2, 2]

        wait_until(have_joined, what="the mirrors to be scraped", logs=list(tmp_path.glob("*.log")))
        (group,) = prometheus.get("rules", {})["groups"]
        # A busy machine may rightly cause SpegelGossipSlow, which is no warning.
        warnings = [rule for rule in group["rules"] if rule["labels"]["severity"] == "warning"]

        assert [rule["name"] for rule in warnings if prometheus.values(rule["query"], *times)] == []
        for cluster, count in (("east", 2), ("west", 1)):
            grafana = Grafana(prometheus, *times, cluster=cluster)
            assert grafana.tile("Nodes") == (count, "text")
            assert len(grafana.lines("Memory by node")) == count
            assert list(dict(grafana.lines("Members"))["smallest view"].values())[-1] == count
