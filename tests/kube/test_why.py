"""`why` on a cluster with many ordinary problems. `pytest -rP` shows its answers.

Only the selected cases are caused, so `-k` shortens the run. With `UPDATE_EXAMPLES`, the test also records
what `why` has read for them, as the input of the fast tests.
"""

import json
import os
import shutil
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path

import pytest

from integration.net.wire.certificates import Authority
from kube.broken_registries import STRANGER, BrokenRegistry, server_context
from kube.objects import pod
from kube.release import IMAGE, NAME, NAMESPACE, Release
from kube.why_recorder import update_recording
from kubectl_spegel_gossip.diagnosis import SLOW_SECONDS
from kubelab.archives import program_image, read_archive, with_config, with_layers
from kubelab.cluster import holds_yet
from kubelab.node import DISK
from kubelab.programs import program
from kubelab.runtime import PAUSE_IMAGE
from lab import images
from lab.built import image_archive
from lab.containerd import NEWEST, WITHOUT_POLICY
from lab.process import CommandError, run, wait_until
from lab.registry import HOST, PASSWORD, USER
from lab.stock_registry import BLOB_HOST, SYSTEM_CAS
from lab.stuck_pods import STUCK_PODS

pytestmark = [pytest.mark.matrix, pytest.mark.only_on("kubeadm"), pytest.mark.timeout(3600)]

WRONG_PASSWORD = "a-wrong-password"  # noqa: S105 - a test value
FIRST_PORT = 5100
STUCK_TIMEOUT = 400.0
QUESTIONS_AT_ONCE = 3

_IMAGE_VOLUMES = "feature-gates=ImageVolume=true"
_PARALLEL = "serialize-image-pulls=false"
_KUBELET_FLAGS = (
    _IMAGE_VOLUMES,
    "registry-qps=0",
    "eviction-hard=memory.available<0%",
    "image-gc-high-threshold=100",
)
_VALUES = {
    "spegelGossip": {"registryFilters": ["/filtered"]},
    # The mirrors get the "public" CA from the nodes' bundle, and lack the one in the "node's store".
    "extraVolumes": [{"name": "node-ca", "hostPath": {"path": str(SYSTEM_CAS), "type": "File"}}],
    "extraVolumeMounts": [{"name": "node-ca", "mountPath": str(SYSTEM_CAS), "readOnly": True}],
}
_SIGNS = {
    "config map": "FailedMount",
    "endless init": "Started",
    "variable": "Failed",
    "no pause": "FailedCreatePodSandBox",
    "queue": "Pulling",
    "changed": "Failed",
}
"""The event that shows that such a pod is stuck. For the others, the status shows it."""

_STUCK_REASONS = (
    "ErrImage",
    "ImagePullBackOff",
    "InvalidImageName",
    "CreateContainerError",
    "base64",
    "CrashLoopBackOff",
)


class Scene:
    """A cluster with a registry for each case.

    The pods run on `node` or on `node_with_policy`, and `holder` has the held images.
    """

    def __init__(self, cluster, stack):
        self.cluster, self.release = cluster, Release(cluster, IMAGE)
        (directory := cluster.directory / "why").mkdir()
        self._authorities = {name: Authority(directory, name) for name in ("public", "node", "private")}
        self.registries = {
            name: stack.enter_context(closing(self._registry(name, port)))
            for port, name in enumerate(STUCK_PODS, FIRST_PORT)
        }
        prepare = partial(cluster.prepare_nodes, disk_size=2 << 30)
        (self.node,) = prepare(kubelet_flags=(*_KUBELET_FLAGS, _PARALLEL))
        (self.holder,) = prepare(kubelet_flags=_KUBELET_FLAGS)
        (self.node_with_policy,) = prepare(kubelet_flags=(*_KUBELET_FLAGS, _PARALLEL), containerd=NEWEST)
        for node in cluster.nodes:
            self._write_files(node)
        cluster.start_nodes([self.node, self.holder, self.node_with_policy])
        cluster.push(read_archive(image_archive()), NAME, "dev")
        (values := directory / "values.json").write_text(json.dumps(_VALUES))
        self.release.install(file=values)

    def _registry(self, name, port):
        case, namespace = STUCK_PODS[name], self.cluster.registry.namespace
        authority = self._authorities[{"public": "public", "node's store": "node"}.get(case.trust, "private")]
        hosts = ("elsewhere.lab",) if case.certificate == "another name" else (HOST, BLOB_HOST)
        files = authority.issue(name, hosts=hosts, is_expired=case.certificate == "expired")
        tls = server_context(files, needs_client=case.certificate == "needs a client's")
        old, new = (program_image(program("pause"), layers={port + offset: 1000}) for offset in (0, 1000))
        large = images.Blob(images.LAYER, bytes(1024), 200 * images.MIB)
        no_tar = images.Blob.of(images.LAYER, b"no tar" * 1000)
        no_program = {"Entrypoint": [f"/filler-{port + 1000}"]}
        content = {
            "image": lambda: new,
            "arm64": lambda: images.index(port, ["arm64"]),
            "only arm64": lambda: with_config(new, architecture="arm64", config=no_program),
            "crashing": lambda: with_config(new, config=no_program),
            "bad tar": lambda: with_layers(new, [(no_tar, no_tar.digest)]),
            "chart": lambda: images.helm_chart(port),
            "large": lambda: with_layers(new, [(large, large.digest)]),
        }[case.content]()
        pushed = {"team/api:v1": old} | {f"team/{one}:v2": content for one in ("api", "new", "filtered")}
        return BrokenRegistry(
            namespace, port, tls=None if case.trust == "none" else tls, access=case.access, images=pushed
        )

    def _write_files(self, node):
        public, own, private = (one.path.read_text() for one in self._authorities.values())
        node.machine.write(SYSTEM_CAS, self.cluster.registry.authority.read_text() + public)
        node.machine.write(SYSTEM_CAS.with_name("node.pem"), own)
        for name, case in STUCK_PODS.items():
            folder = node.runtime.hosts / self.registries[name].name
            if case.trust in {"ca", "lost ca"}:
                node.machine.write(
                    folder / "hosts.toml", f'server = "https://{folder.name}"\nca = "ca.pem"\n'
                )
            if case.trust == "ca":
                node.machine.write(folder / "ca.pem", private)

    def hold_images(self, cases):
        held = {name: case for name, case in cases.items() if case.held}
        names = {name: f"{self.registries[name].name}/team/api:{case.held}" for name, case in held.items()}
        for name, image in names.items():
            self._start_holding(name, image)
        for name, image in names.items():
            self._wait_held(name, image)

    def _start_holding(self, name, image):
        holding = pod(f"holds-{name}", image, node=self.holder.name)
        holding["spec"]["imagePullSecrets"] = [{"name": f"holds-{name}"}]
        self.cluster.apply(_secret(f"holds-{name}", "right", self.registries[name].name), holding)

    def _wait_held(self, name, image):
        self.release.wait_running(f"holds-{name}")
        self.release.wait_holder(self.node, image, self.holder.name)

    @contextmanager
    def node_fault(self, fault):
        cluster, machine, filler = self.cluster, self.node.machine, str(DISK / "filler")
        if fault == "full disk":
            disk = shutil.disk_usage(machine.path(DISK))
            machine.run("fallocate", "-l", str(disk.total - disk.used - 50 * images.MIB), filler)
        elif fault == "paused":
            self.release.command(self.node, "pause")
        elif fault == "queue":
            self.node, self.holder = self.holder, self.node  # That kubelet pulls one image at a time.
        elif fault == "no mirror":
            # With OnDelete, only a deleted pod gets the changed template.
            template = {"spec": {"containers": [{"name": "mirror", "image": f"{HOST}/absent:v1"}]}}
            patch = {"updateStrategy": {"type": "OnDelete", "rollingUpdate": None}, "template": template}
            cluster.kubectl("patch", "daemonset", NAME, "-n", NAMESPACE, "-p", json.dumps({"spec": patch}))
            mirror = self.release.pods()[self.node.name]["metadata"]["name"]
            cluster.kubectl("delete", "pod", "-n", NAMESPACE, mirror)
        elif fault == "no pause":
            cluster.registry.start(is_private=True)
            self.node = self.holder
            self.node.remove_image(PAUSE_IMAGE)
        elif fault == "down":
            machine.stop("kubelet")
            cluster.wait_node(self.node, is_ready=False, timeout=STUCK_TIMEOUT)
        yield
        if fault == "full disk":
            machine.run("rm", filler)
        elif fault == "paused":
            self.release.command(self.node, "resume")
        elif fault == "queue":
            self.node, self.holder = self.holder, self.node
            self.registries["queued"].fault = ""

    def ask_about(self, names):
        """Cause these cases at once, and return what `why` has read and printed for each."""
        objects = []
        for name in names:
            case, registry = STUCK_PODS[name], self.registries[name]
            registry.fault = case.fault
            if case.fault == "refused":
                registry.close()
            elif case.fault == "dropped":
                self.cluster.registry.namespace.close_port(int(registry.name.partition(":")[2]), "tcp")
            logins = _logins(name).items()
            objects += [_secret(one, kind, registry.name) for one, kind in logins if kind != "absent"]
            node = self.node_with_policy if case.has_policy else self.node
            objects.append(_pod(name, registry.name, node.name))
            self._prepare(name)
        self.cluster.apply(*objects)
        self._wait(lambda: self._stuck().issuperset(names), "the pods to be stuck")
        for name in names:
            self._follow_up(name)
        with ThreadPoolExecutor(QUESTIONS_AT_ONCE) as pool:
            answers = dict(zip(names, pool.map(self._ask, names), strict=True))
        self.cluster.kubectl("delete", "pod", "--wait=false", *names)
        return answers

    def _wait(self, condition, what):
        wait_until(lambda: holds_yet(condition), what=what, timeout=STUCK_TIMEOUT)

    def _prepare(self, name):
        """Start what comes before the case's own pod."""
        case, registry = STUCK_PODS[name], self.registries[name].name
        if case.pod == "changed":
            self.cluster.apply(pod(name, f"{registry}/team/api:v1", node=self.node.name))
            self.release.wait_running(name)
        elif case.node == "queue":
            image = f"{registry}/team/new:v2"
            self.cluster.apply(pod(f"before-{name}", image, node=self.node.name))
            explain = partial(self.release.command, self.node, "explain", "--json", image)
            self._wait(lambda: "pull" in json.loads(explain()), "the first download to begin")

    def _follow_up(self, name):
        """Cause what comes after the pod is stuck."""
        case, registry = STUCK_PODS[name], self.registries[name]
        if case.node == "late push":
            # From the fifth failure on, the back-off outlasts the other node's pull and the question.
            self._wait(lambda: self._failures(name) >= 5, "a long back-off")
            registry.fault, image = "", case.image.format(registry=registry.name)
            self._start_holding(name, image)
            self._wait_held(name, image)
        elif case.node == "queue":
            time.sleep(SLOW_SECONDS)  # noqa: TID251 - a shorter wait gets no reason

    def _failures(self, name):
        events = self.cluster.get("events", "--field-selector", f"involvedObject.name={name}")["items"]
        return sum(one["count"] for one in events if one["message"].startswith("Failed to pull"))

    def _stuck(self):
        objects = self.cluster.get("pods,events")["items"]
        events = {(one["involvedObject"]["name"], one["reason"]) for one in objects if one["kind"] == "Event"}
        pods = {one["metadata"]["name"]: one["status"] for one in objects if one["kind"] == "Pod"}
        return {
            name
            for name, case in STUCK_PODS.items()
            if (name, _SIGNS.get(case.pod or case.node)) in events
            or any(reason in json.dumps(pods.get(name)) for reason in _STUCK_REASONS)
            or case.node == "down"
        }

    def _ask(self, name):
        record = self.cluster.directory / "why" / f"{name}.json"
        recorder = f"{sys.executable} {Path(__file__).with_name('why_recorder.py')} {record}"
        user = "" if STUCK_PODS[name].may_read_secrets else "--without-secrets"
        try:
            argv = self.cluster.shell_argv(f"PYTHONPATH=plugin {recorder} {name} {user}")
            printed, code = run(*argv, timeout=STUCK_TIMEOUT), 0
        except CommandError as failure:
            printed, code = failure.output, failure.returncode
        return {"printed": printed, "code": code, "read": json.loads(record.read_text())}


def _logins(name):
    """Return the kind of each of a case's pull secrets, by the secret's name."""
    kinds = filter(None, STUCK_PODS[name].login.split("+"))
    return {name if number == 1 else f"{name}-{number}": kind for number, kind in enumerate(kinds, 1)}


def _secret(name, kind, registry):
    login = {"username": STRANGER if kind == "stranger" else USER, "password": PASSWORD}
    if kind == "wrong":
        login["password"] = WRONG_PASSWORD
    elif kind == "not base64":
        login = {"auth": f"{USER}:{WRONG_PASSWORD}"}
    config = {"auths": {"elsewhere.lab" if kind == "other host" else registry: login}}
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": name, "namespace": "default"},
        "type": "Opaque" if kind == "opaque" else "kubernetes.io/dockerconfigjson",
        "stringData": {".dockerconfigjson": json.dumps(config)},
    }


def _pod(name, registry, node):
    case = STUCK_PODS[name]
    stuck = pod(name, case.image.format(registry=registry), node=node)
    spec, container = stuck["spec"], stuck["spec"]["containers"][0]
    if case.login:
        spec["imagePullSecrets"] = [{"name": one} for one in _logins(name)]
    volumes = {
        "image volume": {"image": {"reference": f"{registry}/team/data:v1"}},
        "config map": {"configMap": {"name": "absent"}},
    }
    first = {"init image": f"{registry}/team/setup:v1", "endless init": f"{registry}/team/api:v1"}
    if case.pod == "never":
        container["imagePullPolicy"] = "Never"
    elif case.pod == "variable":
        container["envFrom"] = [{"configMapRef": {"name": "absent"}}]
    elif case.pod in volumes:
        spec["volumes"] = [{"name": "data", **volumes[case.pod]}]
        container["volumeMounts"] = [{"name": "data", "mountPath": "/data"}]
    elif case.pod in first:
        spec["initContainers"] = [{"name": "setup", "image": first[case.pod]}]
    return stuck


@pytest.fixture(scope="module")
def answers(new_cluster, request):
    selected = {one.callspec.params["name"] for one in request.session.items if one.module is request.module}
    cases = {name: case for name, case in STUCK_PODS.items() if name in selected}
    # With its default config_path, containerd would read no hosts.toml.
    cluster = new_cluster(nodes=1, containerd=WITHOUT_POLICY, api_server_flags=[_IMAGE_VOLUMES])
    with ExitStack() as stack:
        scene = Scene(stack.enter_context(cluster), stack)
        scene.hold_images(cases)
        found = {}
        for fault in dict.fromkeys(case.node for case in cases.values()):
            with scene.node_fault(fault):
                found |= scene.ask_about([name for name, case in cases.items() if case.node == fault])
            if "UPDATE_EXAMPLES" in os.environ:
                update_recording({name: answer["read"] for name, answer in found.items()}, STUCK_PODS)
    return found


@pytest.mark.parametrize("name", STUCK_PODS)
def test_why_names_the_cause_and_a_remedy(answers, name):
    case, answer = STUCK_PODS[name], answers[name]
    print(answer["printed"])  # noqa: T201

    # The first line has the pod's name, which gives the cause away.
    assert case.mistakes_in(answer["printed"].partition("\n")[2]) == []
    assert answer["code"] == bool(case.cause)
    assert WRONG_PASSWORD not in answer["printed"]
