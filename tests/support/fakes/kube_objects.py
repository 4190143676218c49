"""Pods, nodes and events as the API server returns them, reduced to the fields that the plugin reads."""

from datetime import UTC, datetime

EPOCH = 1_700_000_000.0
RUNNING = {"running": {"startedAt": "2020-01-01T00:00:00Z"}}


def at(seconds):
    """Return the timestamp for this many seconds after `EPOCH`."""
    return datetime.fromtimestamp(EPOCH + seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def node(name, *, labels=None, taints=(), is_ready=True):
    return {
        "metadata": {"name": name, "labels": labels or {}, "creationTimestamp": at(0)},
        "spec": {"taints": list(taints)},
        "status": {"conditions": [{"type": "Ready", "status": str(is_ready)}]},
    }


def mirror_pod(node, *, namespace="spegel-gossip", release="mirror", state=RUNNING, last=None):
    is_ready = state == RUNNING
    labels = {"app.kubernetes.io/component": "mirror", "app.kubernetes.io/instance": release}
    container = {
        "name": "mirror",
        "env": [{"name": "SPEGEL_GOSSIP_STATE_DIR"}],
    }
    name = f"{release}-{node}"
    return {
        "metadata": {
            "name": name,
            "namespace": namespace,
            "uid": name,
            "labels": labels,
            "creationTimestamp": at(0),
        },
        "spec": {"nodeName": node, "containers": [container]},
        "status": {
            "podIP": "127.0.0.1",
            "conditions": [{"type": "Ready", "status": str(is_ready)}],
            "containerStatuses": [
                {"name": "mirror", "ready": is_ready, "state": state, "lastState": last or {}}
            ],
        },
    }


def workload(image, *, state=None, namespace="shop", node="n1", restarts=0):
    """A pod called `api` that started at `EPOCH`. By default its container began to run 5 s later."""
    state = state or {"running": {"startedAt": at(5)}}
    return {
        "metadata": {"name": "api", "namespace": namespace, "uid": "api", "creationTimestamp": at(0)},
        "spec": {"nodeName": node, "containers": [{"name": "app", "image": image}]},
        "status": {
            "startTime": at(0),
            "containerStatuses": [{"name": "app", "state": state, "restartCount": restarts}],
        },
    }


def event(seconds, reason, message, *, uid="api", count=1):
    return {
        "metadata": {"name": f"{uid}.{seconds}", "namespace": "shop"},
        "involvedObject": {"name": "api", "uid": uid},
        "reason": reason,
        "message": message,
        "firstTimestamp": at(seconds),
        "lastTimestamp": at(seconds),
        "count": count,
    }


def kubelet(hard, *, soft=None, reclaim=None, size=100 << 30, image_size=None, inodes=1_000_000, **settings):
    """A kubelet's responses by path, for the `kubelets` of the fake kubectl."""
    config = {"evictionHard": hard, "evictionSoft": soft, "evictionMinimumReclaim": reclaim, **settings}
    disk, images = ({"capacityBytes": one, "inodes": inodes} for one in (size, image_size or size))
    return {
        "configz": {"kubeletconfig": {key: value for key, value in config.items() if value}},
        "stats/summary": {"node": {"fs": disk, "runtime": {"imageFs": images}}},
    }
