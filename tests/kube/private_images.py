"""Private images, their pull secrets, and pods that may or may not start with them."""

import json
from contextlib import contextmanager

from kube.objects import pod
from kubelab.archives import program_image
from kubelab.programs import program
from lab.images import MIB
from lab.process import wait_until
from lab.registry import HOST, PASSWORD, USER

RIGHT = {"username": USER, "password": PASSWORD}
WRONG = {"username": USER, "password": "a-wrong-password"}
SECRETS = {
    "right": ("dockerconfigjson", {"auths": {HOST: RIGHT}}),
    "wrong": ("dockerconfigjson", {"auths": {HOST: WRONG}}),
    "second-match": ("dockercfg", {f"https://{HOST}/v2/te": WRONG, "*.lab": RIGHT}),
    "other-port": ("dockerconfigjson", {"auths": {f"{HOST}:443": RIGHT}}),
}


@contextmanager
def pull_secrets(cluster):
    """Create the namespaces `shop` and `blog`, which both have all the `SECRETS`."""
    for namespace in ("shop", "blog"):
        cluster.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}})
        for name, (kind, config) in SECRETS.items():
            fields = {"type": f"kubernetes.io/{kind}", "stringData": {f".{kind}": json.dumps(config)}}
            metadata = {"name": name, "namespace": namespace}
            cluster.apply({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, **fields})
    try:
        yield
    finally:
        cluster.kubectl("delete", "namespace", "shop", "blog")


class Pods:
    def __init__(self, cluster):
        self._cluster = cluster
        self.started = []

    def start(self, image, node, secret=None, *, namespace="blog", policy="IfNotPresent"):
        created = pod(f"private-{len(self.started)}", image, node=node.name)
        created["metadata"]["namespace"] = namespace
        created["spec"]["containers"][0]["imagePullPolicy"] = policy
        created["spec"]["imagePullSecrets"] = [{"name": secret}] if secret else []
        self._cluster.apply(created)
        self.started.append((created["metadata"]["name"], f"--namespace={namespace}"))
        return self.started[-1]

    def state(self, one):
        statuses = self._cluster.get("pod", *one)["status"].get("containerStatuses", [{}])
        state = statuses[0].get("state", {})
        is_refused = state.get("waiting", {}).get("reason") in {"ErrImagePull", "ImagePullBackOff"}
        return "running" if "running" in state else "refused" if is_refused else ""

    def wait_running(self, *pods):
        wait_until(lambda: all(self.state(one) == "running" for one in pods), what=f"{pods} to run")

    def assert_refused(self, *pods):
        wait_until(lambda: all(map(self.state, pods)), what=f"the pulls of {pods} to end")
        assert [self.state(one) for one in pods] == ["refused"] * len(pods)
        self.delete(*pods)

    def delete(self, *pods):
        for one in pods:
            self._cluster.kubectl("delete", "pod", *one, "--ignore-not-found")


def push(cluster, repository, seed, tag="v1"):
    """Push an image, and make the registry ask for a login."""
    image = program_image(program("pause"), layers={seed: 2 * MIB})
    reference = cluster.push(image, repository, tag)
    cluster.registry.start(is_private=True)
    cluster.registry.forget()
    return reference
