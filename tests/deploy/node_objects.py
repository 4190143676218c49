"""Node objects as the API server lists them for the installer."""


def node(version="v1.35.1", image="Ubuntu 24.04", metadata=None, ready="True", **info):
    usual = {
        "operatingSystem": "linux",
        "architecture": "amd64",
        "containerRuntimeVersion": "containerd://2.2.6",
    }
    info = {"kubeletVersion": version, "osImage": image, **usual, **info}
    return {
        "metadata": {"name": "n1", **(metadata or {})},
        "status": {"nodeInfo": info, "conditions": [{"type": "Ready", "status": ready}]},
    }


def member(number, labels=(), taints=(), ready="True"):
    name = f"n{number}"
    labels = {"kubernetes.io/hostname": name, "kubernetes.io/os": "linux", **dict(labels)}
    made = node(metadata={"name": name, "labels": labels, "creationTimestamp": f"202{number}"}, ready=ready)
    made["status"]["addresses"] = [{"type": "InternalIP", "address": f"10.0.0.{number}"}]
    return {**made, "spec": {"taints": taints}}
