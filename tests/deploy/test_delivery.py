"""When the installer pushes, and when it goes on without the registry. tests/kube has a real outage."""

from types import SimpleNamespace

import click
import pytest

from installer.delivery import deliver

IMAGE = "registry.lab/mirror:1"


def spec(image=IMAGE, policy="IfNotPresent"):
    return {"containers": [{"name": "mirror", "image": image, "imagePullPolicy": policy}]}


def mirror_pod(node, state):
    image = "registry.lab/mirror:0" if state == "old" else IMAGE
    status = {
        "conditions": [{"type": "Ready", "status": str(state in {"runs", "old", "always"})}],
        "containerStatuses": [{"name": "mirror", "imageID": "" if state == "pulling" else "sha256:1"}],
    }
    policy = "Always" if state == "always" else "IfNotPresent"
    return {"metadata": {}, "spec": spec(image, policy) | {"nodeName": node}, "status": status}


def run(states, *, is_down, before="IfNotPresent", after="IfNotPresent"):
    """Each word is a node's mirror. Return whether the image was pushed, and the nodes that are left out."""
    nodes = {f"n{number}": state for number, state in enumerate(states.split())}
    objects = {
        "pods": [mirror_pod(name, state) for name, state in nodes.items() if state != "missing"],
        "daemonsets": [{"spec": {"template": {"spec": spec(policy=before)}}}],
    }
    pushes = []

    def push():
        pushes.append(IMAGE)
        if is_down:
            raise click.ClickException("the push failed")

    cluster = SimpleNamespace(items=lambda kind, _: objects[kind])
    described = [{"metadata": {"name": name}} for name in nodes]
    stranded = deliver(cluster, IMAGE, push, mirror={"spec": spec(policy=after)}, nodes=described)
    return bool(pushes), stranded


@pytest.mark.parametrize(
    ("states", "policies", "is_pushed"),
    [
        ("runs runs", {}, False),
        ("runs crashes", {}, False),
        ("always always", {"before": "Always"}, False),
        ("missing missing", {}, True),
        ("old old", {}, True),
        ("runs pulling", {}, True),
        ("runs runs", {"after": "Always"}, True),
    ],
)
def test_the_image_is_pushed_only_if_a_node_will_pull_it(states, policies, is_pushed):
    assert run(states, is_down=False, **policies) == (is_pushed, set())


def test_nodes_without_a_mirror_do_not_keep_the_values_from_the_others():
    assert run("runs pulling missing", is_down=True) == (True, {"n1", "n2"})


@pytest.mark.parametrize(
    ("states", "policies", "advice"),
    [
        ("missing", {}, "the push failed$"),
        ("old old", {}, "To change only values"),
        ("runs old", {}, "To change only values"),
        ("runs runs", {"after": "Always"}, "image.pullPolicy=IfNotPresent"),
        ("always always", {}, "admission sets imagePullPolicy"),
    ],
)
def test_a_failed_push_ends_the_install_if_a_node_would_lose_its_mirror(states, policies, advice):
    with pytest.raises(click.ClickException, match=advice):
        run(states, is_down=True, **policies)
