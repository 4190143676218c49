"""What `why` reads, and when."""

import itertools
import json
from contextlib import ExitStack

import pytest

from fakes.kube_objects import EPOCH, event, mirror_pod, node, workload
from kubectl_spegel_gossip import session, why
from kubectl_spegel_gossip.kubectl import Kubectl
from lab.process import wait_until

WHY = ("why", "api", "-n", "shop")
PULLING = event(0, "Pulling", 'Pulling image "app:v1"')
CREATING = {"waiting": {"reason": "ContainerCreating"}}

# The mirror answers `why` once the file `go` exists.
COMMAND = """
import os, sys, time
open({directory!r} + "/asked", "w").close()
while sys.argv[1] != "status" and not os.path.exists({directory!r} + "/go"):
    time.sleep(0.02)
print('{{"findings": []}}')
"""


def test_a_pull_that_ends_while_the_mirror_is_busy_is_not_reported_as_running(cluster, laptop, tmp_path):
    cluster.replace_command(COMMAND.format(directory=str(tmp_path)))
    cluster.set(pods=[mirror_pod("n1"), workload("app:v1", state=CREATING)], events=[PULLING])
    pulled = event(3, "Pulled", 'Successfully pulled image "app:v1" in 3s (3s including waiting)')

    with laptop.start(*WHY, "--json") as job:
        wait_until((tmp_path / "asked").exists, what="the question to reach the mirror")
        cluster.set(pods=[mirror_pod("n1"), workload("app:v1")], events=[PULLING, pulled])
        (tmp_path / "go").touch()
        (image,) = json.loads(job.wait().stdout)["images"]

    assert (image["state"], image["waited_s"]) == ("pulled", 3)


LEAST_RIGHTS = [
    ["pods", "shop"],
    ["events", "shop"],
    ["pods", "spegel-gossip"],
    ["pods/exec", "spegel-gossip"],
]


@pytest.mark.parametrize("rights", [None, LEAST_RIGHTS], ids=["all rights", "least rights"])
@pytest.mark.parametrize("flags", [[], ["--release", "spegel-gossip/mirror"]])
def test_only_the_mirror_of_the_pods_node_is_read(cluster, plugin, monkeypatch, rights, flags):
    cluster.replace_command("""print('{"findings": []}')""")
    mirrors = [mirror_pod(f"n{number}") for number in range(1, 4)]
    cluster.set(pods=[*mirrors, workload("app:v1", state=CREATING)], events=[PULLING], rights=rights)
    listed, items = [], Kubectl.items

    def record(kubectl, kind, *flags, **options):
        found = items(kubectl, kind, *flags, **options)
        listed.extend(one["spec"]["nodeName"] for one in found if kind == "pods")
        return found

    monkeypatch.setattr(Kubectl, "items", record)

    (image,) = json.loads(plugin.run(*WHY, *flags, "--json").stdout)["images"]

    assert (image["state"], set(listed)) == ("pulling", {"n1"})


# `doctor` records its runs and its end. It then changes the cluster, or is killed.
PROBE = """
import os, sys, time
if sys.argv[1] == "doctor":
    with open({directory!r} + "/probed_at", "a") as file:
        print(time.time(), file=file)
    {action}
print('{{"findings": []}}')
"""


def probe_with(cluster, action):
    cluster.replace_command(PROBE.format(directory=str(cluster.directory), action=action))
    cluster.set(pods=[mirror_pod("n1"), workload("app:v1", state=CREATING)], events=[PULLING])


def test_the_wait_is_read_after_a_slow_probe(cluster, plugin, tmp_path, monkeypatch):
    monkeypatch.setattr(why, "FRESH_SECONDS", 0.0)
    probe_with(cluster, "")

    (image,) = json.loads(plugin.run(*WHY, "--json").stdout)["images"]

    (probed_at,) = (tmp_path / "probed_at").read_text().split()
    assert EPOCH + image["waited_s"] > float(probed_at)


def test_answers_about_two_images_are_read_again_if_they_lie_far_apart(cluster, plugin, monkeypatch):
    pod = workload("app:v1", state=CREATING)
    pod["spec"]["containers"].append({"name": "proxy", "image": "proxy:v1"})
    pod["status"]["containerStatuses"].append({"name": "proxy", "state": CREATING, "restartCount": 0})
    cluster.set(
        pods=[mirror_pod("n1"), pod], events=[PULLING, event(0, "Pulling", 'Pulling image "proxy:v1"')]
    )
    seconds = itertools.chain([20], itertools.repeat(200))
    monkeypatch.setattr(session, "query", lambda *_, **__: ({"findings": []}, EPOCH + next(seconds)))

    images = json.loads(plugin.run(*WHY, "--json").stdout)["images"]

    assert [image["waited_s"] for image in images] == [200, 200]


def test_a_pull_that_ends_during_the_probe_is_not_reported_as_running(cluster, plugin, tmp_path):
    pulled = event(3, "Pulled", 'Successfully pulled image "app:v1" in 3s (3s including waiting)')
    cluster.set(pods=[mirror_pod("n1"), workload("app:v1")], events=[PULLING, pulled])
    later = (tmp_path / "cluster.json").rename(tmp_path / "later.json")
    probe_with(cluster, f"os.replace({str(later)!r}, {str(tmp_path / 'cluster.json')!r})")

    (image,) = json.loads(plugin.run(*WHY, "--json").stdout)["images"]

    assert (image["state"], image["waited_s"]) == ("pulled", 3)


def test_a_killed_probe_is_reported_beside_the_answer(cluster, plugin):
    probe_with(cluster, "os.kill(os.getpid(), 9)")

    result = plugin.run(*WHY)

    assert "so far" in result.stdout
    assert result.stderr.startswith("warning: `why` was killed in the mirror's pod on node n1")


def test_why_leaves_the_last_place_to_quick_commands(cluster, laptop, tmp_path):
    cluster.replace_command(COMMAND.format(directory=str(tmp_path)))
    cluster.set(pods=[mirror_pod("n1"), workload("app:v1", state=CREATING)], events=[PULLING])

    with ExitStack() as stack:
        jobs = [stack.enter_context(laptop.start(*WHY)) for _ in range(5)]
        wait_until(lambda: any(job.text("stderr") for job in jobs), what="the fifth command to wait")
        status = laptop.run("status")

    assert (status.code, status.stderr) == (0, "")


def test_a_node_that_is_not_ready_is_named(cluster, plugin):
    cluster.set(
        pods=[mirror_pod("n1"), workload("app:v1", state=CREATING)], nodes=[node("n1", is_ready=False)]
    )

    assert "node n1 is not ready\n" in plugin.run(*WHY).stdout
