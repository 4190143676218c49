"""The commands that read what a real mirror prints or serves."""

import json
import os
import re
import signal
import socket
import tarfile
from urllib.request import ProxyHandler, build_opener

import pytest

from fakes.kube_objects import at, event, mirror_pod, node, workload
from lab.process import WAIT_TIMEOUT
from spegel_gossip.cli.untaint import DEFAULT_TAINT

WHY = ("why", "api", "-n", "shop")
REVIEW = "review the bundle's contents before you share it"
CRASHING = {
    "state": {"waiting": {"reason": "CrashLoopBackOff"}},
    "last": {"terminated": {"exitCode": 1, "message": "starting\nport 21501 is in use\n"}},
}


def test_doctor_adds_the_pods_to_the_report_and_gives_one_verdict(cluster, plugin):
    cluster.set(pods=[mirror_pod("n1"), mirror_pod("n2", **CRASHING)])

    result = plugin.run("doctor")

    assert result.code == 1
    assert "1 of 1 member checked" in result.stdout
    assert "FAIL  pods: the mirror's pod is crashing on n2\n" in result.stdout
    assert "container mirror exited with 1: port 21501 is in use" in result.stdout
    assert re.findall(r"(?m)^(?:healthy|working|unhealthy).*", result.stdout) == [
        "unhealthy: the mirror's pod needs attention on 1 of 2 nodes"
    ]


def test_doctor_replaces_exactly_the_mirrors_verdict(cluster, plugin):
    ending = "sys.argv[-1].removeprefix('--verdict-mark='), 'a verdict', 'of two lines'"
    cluster.set(pods=[mirror_pod("n1"), mirror_pod("n2", **CRASHING)])
    cluster.replace_command(f"import sys; print('the checks', 'the speed', {ending}, sep='\\n')")

    assert plugin.run("doctor").stdout.startswith("the checks\nthe speed\n\nFAIL  pods:")


def test_doctors_json_has_the_pods_in_the_format_of_the_other_checks(cluster, plugin):
    cluster.set(
        pods=[mirror_pod("n1"), mirror_pod("n2", **CRASHING)], nodes=[node("n1"), node("n2"), node("n3")]
    )

    health = json.loads(plugin.run("doctor", "--json").stdout)

    assert health["level"] == "fail"
    assert {"check": "pods", "ok": 1, "warn": 1, "fail": 1} in health["checks"]
    assert [one["nodes"] for one in health["findings"] if one["check"] == "pods"] == [["n2"], ["n3"]]
    assert len({frozenset(one) for one in health["findings"]}) == 1


def test_doctor_reports_pods_when_no_mirror_can_be_asked(cluster, plugin):
    cluster.set(pods=[mirror_pod(name, **CRASHING) for name in ("n1", "n2")])

    assert "crashing on n1 and n2" in plugin.run("doctor").stdout
    assert "crashing on n2\n" in plugin.run("doctor", "--node", "n2").stdout
    assert json.loads(plugin.run("doctor", "--json").stdout)["level"] == "fail"


def test_the_bundle_is_a_new_private_file_on_the_laptop(laptop, tmp_path):
    path = tmp_path / "my report.tar.gz"

    result = laptop.run("doctor", "--json", "--bundle", str(path), terminals=["stderr"])

    assert json.loads(result.stdout)["node"] == "n1"
    assert result.screen.splitlines() == [REVIEW, f"wrote {path} for node n1"]
    assert path.stat().st_mode & 0o777 == 0o600
    with tarfile.open(path) as bundle:
        assert json.load(bundle.extractfile("spegel-gossip/status.json"))["node"] == "n1"
    assert "exists: give the name of a new file" in laptop.run("doctor", "--bundle", str(path)).sentence


@pytest.mark.parametrize("taints", [[], [{"key": DEFAULT_TAINT, "effect": "NoSchedule"}]])
def test_a_bundles_json_report_leaves_the_pods_warnings_to_standard_error(cluster, plugin, tmp_path, taints):
    cluster.set(nodes=[node("n1", taints=taints)])
    cluster.replace_command(
        "import atexit, sys; from spegel_gossip.cli.main import main; "
        "print('{early}', file=sys.stderr); atexit.register(print, 'late', file=sys.stderr); main()"
    )

    result = plugin.run("doctor", "--node=n1", "--json", f"--bundle={tmp_path}/report.tar.gz")

    checks = [one["check"] for one in json.loads(result.stdout)["findings"]]
    assert checks.count("startup-taint") == len(taints)
    assert result.stderr.startswith(f"{{early}}\n{REVIEW}\nlate\nwrote {tmp_path}")


def test_why_says_that_a_pull_came_before_the_mirror(cluster, plugin):
    image = "localhost:1/app@sha256:" + "ab" * 32
    mirror = mirror_pod("n1", state={"running": {"startedAt": at(30)}})
    pulled = event(3, "Pulled", f'Successfully pulled image "{image}" in 3s (3s including waiting)')
    cluster.set(pods=[mirror, workload(image)], events=[pulled])

    result = plugin.run("why", "pod/api", "-n", "shop")

    assert result.code == 0
    assert result.stdout.startswith(f"pod shop/api on node n1\n\nok    {image} (app)\n      waited: 3.0 s\n")
    assert "the pull began 30.0 s before this node's mirror last started" in result.stdout


def hold_pod(cluster, seconds):
    pod = workload("app")
    pod["status"]["conditions"] = [
        {"type": "PodScheduled", "status": "True", "lastTransitionTime": at(seconds + 1)}
    ]
    removal = event(seconds, "StartupTaintRemoved", f"Removed the taint {DEFAULT_TAINT}")
    removal |= {"metadata": {"namespace": "default"}, "involvedObject": {"name": "n1"}}
    cluster.set(pods=[mirror_pod("n2"), pod], events=[removal])


def test_why_has_no_advice_for_a_taint_that_ended_before_its_timeout(cluster, plugin):
    hold_pod(cluster, 14)

    output = plugin.run(*WHY).stdout

    assert "ok    the pod waited 14.0 s for the startup taint" in output
    assert "timeoutSeconds" not in output


def test_why_says_that_a_pod_waited_for_the_startup_taint(cluster, plugin):
    hold_pod(cluster, 120)

    text, document = plugin.run(*WHY), plugin.run(*WHY, "--json")

    assert "warn  the pod waited 2m0s for the startup taint of n1" in text.stdout
    assert json.loads(document.stdout)["startup_taint_s"] == 120


def test_why_wraps_its_advice_at_a_terminal(cluster, laptop):
    hold_pod(cluster, 120)

    assert "\n              less, lower the chart's" in laptop.run(*WHY, terminals=["stdout"]).screen


def test_why_shows_only_the_wait_to_a_user_who_may_not_read_the_nodes_events(cluster, plugin):
    hold_pod(cluster, 120)
    cluster.set(rights=[["pods", "shop"], ["events", "shop"]])

    output = plugin.run(*WHY).stdout

    assert "it waited 2m1s to be scheduled" in output
    assert "would add any wait for the startup taint" in output


def test_doctor_and_why_name_a_tainted_node_whether_or_not_a_mirror_runs(cluster, plugin):
    pending = workload("app", node="")
    pending["status"]["conditions"] = [
        {"type": "PodScheduled", "status": "False", "message": "1 node(s) had untolerated taint(s)."}
    ]
    nodes = [node("n1"), node("n2", taints=[{"key": DEFAULT_TAINT, "effect": "NoSchedule"}])]
    cluster.set(nodes=nodes)
    installed = plugin.run("doctor")
    cluster.set(pods=[pending])

    for result in (installed, plugin.run("doctor"), plugin.run("doctor", "--json")):
        assert result.code == 1
        assert f"`kubectl taint nodes n2 {DEFAULT_TAINT}-`" in result.stdout
    assert installed.stdout.endswith("unhealthy: the startup taint needs attention\n")
    assert "the startup taint is on n2" in plugin.run(*WHY).sentence


@pytest.mark.parametrize("mirrors", [["n1"], ["n2"], []], ids=["running", "no pod", "not installed"])
@pytest.mark.parametrize("form", ["plain", "image", "bundle"])
def test_doctor_for_one_node_names_its_taint(cluster, plugin, tmp_path, mirrors, form):
    nodes = [node("n1", taints=[{"key": DEFAULT_TAINT, "effect": "NoSchedule"}]), node("n2")]
    cluster.set(pods=[mirror_pod(name) for name in mirrors], nodes=nodes)
    command = f"`kubectl taint nodes n1 {DEFAULT_TAINT}-`"

    def doctor(*flags):
        path = tmp_path / f"{len(flags)}.tar.gz"
        more = {"plain": [], "image": ["localhost:1/app:v1"], "bundle": [f"--bundle={path}"]}[form]
        result = plugin.run("doctor", "--node=n1", *more, *flags)
        assert path.exists() == (form == "bundle" and mirrors == ["n1"])
        return result

    text, document = doctor(), doctor("--json")

    assert (text.code, document.code, command in text.stdout) == (1, 1, True)
    findings = json.loads(document.stdout)["findings"]
    assert [one["level"] for one in findings if command in one["remedy"]] == ["fail"]


def test_a_piped_bundle_leaves_its_nodes_taint_to_standard_error(cluster, laptop):
    cluster.set(nodes=[node("n1", taints=[{"key": DEFAULT_TAINT, "effect": "NoSchedule"}])])

    result = laptop.run("doctor", "--bundle=-")

    command = f"`kubectl taint nodes n1 {DEFAULT_TAINT}-`"
    assert (result.code, command in result.stderr, command in result.stdout) == (1, True, False)


def test_the_dashboard_streams_the_status_page_and_moves_to_another_pod(cluster, laptop):
    browser = build_opener(ProxyHandler({}))
    cluster.set(rights=[["pods", "spegel-gossip"], ["pods/exec", "spegel-gossip"]])

    with laptop.start("dashboard", "--port=0") as job:
        job.wait_for("Ctrl-C")
        [url] = re.findall(r"http://127\.0\.0\.1:\d+", job.text("stdout"))
        with browser.open(f"{url}/api/live?event=status", timeout=WAIT_TIMEOUT) as events:
            assert events.readline() == b"event: status\n"
            with browser.open(url, timeout=WAIT_TIMEOUT) as page:
                assert page.read().endswith(b"</html>\n")

        cluster.set(pods=[mirror_pod("n2")])
        os.kill(int((cluster.directory / "session.pid").read_text()), signal.SIGKILL)
        job.wait_for("the status page of node n2")
        with browser.open(f"{url}/livez", timeout=WAIT_TIMEOUT) as probe:
            assert probe.status == 200
        job.press_ctrl_c()

        assert job.wait().code == 130


def test_a_busy_port_is_reported(plugin):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        result = plugin.run("dashboard", "--port", str(taken.getsockname()[1]))

    assert result.sentence.endswith("(Address already in use): give another --port")
