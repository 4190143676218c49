"""When the installer ends a rollout. tests/kube/test_installing_again.py has a real dead node."""

import pytest

from installer.rollout import REVISION_LABEL, Progress


def progress(states, limit="10%", strategy="RollingUpdate", **status):
    """Each word is the pod of a node: `old`, `new`, `starting`, `missing`, or `dead` with its node."""
    nodes = {f"n{number}": state for number, state in enumerate(states.split())}
    pods = [
        {
            "metadata": {"name": name, "labels": {REVISION_LABEL: "1" if state in {"old", "dead"} else "2"}},
            "spec": {"nodeName": name},
            "status": {"conditions": [{"type": "Ready", "status": str(state in {"old", "new"})}]},
        }
        for name, state in nodes.items()
        if state != "missing"
    ]
    daemonset = {
        "metadata": {"generation": 2},
        "spec": {"updateStrategy": {"type": strategy, "rollingUpdate": {"maxUnavailable": limit}}},
        "status": {
            "observedGeneration": 2,
            "desiredNumberScheduled": len(nodes),
            "updatedNumberScheduled": states.count("new") + states.count("starting"),
            "numberAvailable": states.count("new") + states.count("old"),
            **status,
        },
    }
    return Progress(daemonset, "2", pods, {name for name, state in nodes.items() if state == "dead"})


@pytest.mark.parametrize(
    ("given", "is_done", "replaced"),
    [
        (progress("new new"), True, []),
        (progress("new new", observedGeneration=1), False, []),
        (progress("old old"), False, []),
        (progress("dead new"), True, []),
        (progress("dead new missing"), False, []),
        (progress("dead old old"), False, ["n1"]),
        (progress("dead old old", limit=2), False, []),
        (progress("dead starting old"), False, []),
        (progress("dead new old", numberAvailable=1), False, []),
        (progress("dead dead old"), False, []),
        (progress("dead old", strategy="OnDelete"), True, []),
    ],
)
def test_a_rollout_passes_only_the_nodes_that_were_down_before_it(given, is_done, replaced):
    assert (given.is_done, given.held_back_by({"n0"})) == (is_done, replaced)
