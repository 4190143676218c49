"""The chart configurations under test, each as helm arguments in addition to the key's Secret."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CUSTOM = {"monitoring.coreos.com/v1", "cilium.io/v2", "admissionregistration.k8s.io/v1beta1"}
"""API versions that a default API server does not serve."""

HAS_POLICIES = "--api-versions=admissionregistration.k8s.io/v1beta1/MutatingAdmissionPolicy"

BUILDS = "--set=spegelGossip.podImages={docker.io/library/},spegelGossip.podClients={10.244.0.0/16,fd00::/48}"

DIGEST = "sha256:" + "ab" * 32
MONITORING = ["serviceMonitor.enabled=true", "prometheusRule.enabled=true", "grafanaDashboard.enabled=true"]

VARIANTS: dict[str, list[str]] = {
    "default": [],
    "pod network": ["--set", "hostNetwork=false", "--set", "networkPolicy.enabled=true"],
    "pod network without policy": ["--set", "hostNetwork=false"],
    "kubernetes": ["--set", "discovery.kind=kubernetes"],
    "kubernetes in the pod network": [
        *("--set", "discovery.kind=kubernetes"),
        *("--set", "hostNetwork=false,networkPolicy.enabled=true"),
    ],
    "zone from the node": ["--set", "zoneFromNode=true"],
    "startup taint": ["--set", "startupTaint.enabled=true", "--set-json", "tolerations=[]"],
    "startup taint in the pod network": [
        *("--set", "startupTaint.enabled=true,hostNetwork=false,networkPolicy.enabled=true"),
    ],
    "taint added to new nodes": ["--set", "startupTaint.addToNewNodes=true", HAS_POLICIES],
    "the previous ports": [
        "--set",
        "service.registry.port=29500,service.router.port=29501,service.metrics.port=29502",
    ],
    "static": ["--set", "discovery.kind=static", "--set", "discovery.seeds={10.0.0.1,node-b:1}"],
    "plaintext": ["--set", "cluster.plaintext=true,cluster.key.existingSecret="],
    "plaintext and a key": ["--set", "cluster.plaintext=true"],
    "cilium": [
        *("--set", "networkPolicy.cilium.enabled=true,discovery.kind=kubernetes"),
        *("--set-json", 'networkPolicy.metricsFrom=[{"namespaceSelector":{"matchLabels":{"a":"b"}}}]'),
    ],
    "builds": [BUILDS, "--set=networkPolicy.cilium.enabled=true"],
    "builds in the pod network": [BUILDS, "--set=hostNetwork=false,networkPolicy.enabled=true"],
    "monitoring": ["--set", ",".join(MONITORING)],
    "no hosts": ["--set", "spegelGossip.containerdMirrorAdd=false"],
    "no hosts, and no state left": [
        *("--set", "spegelGossip.containerdMirrorAdd=false,cleanup.removeState=true"),
    ],
    "everything": [
        *("--set", f"image.digest={DIGEST},imagePullSecrets[0].name=pull,namespace.create=true,zone=eu-1a"),
        *("--set", "seLinuxOptions.type=spc_t,cleanup.removeState=true,livenessProbe.enabled=false"),
        *("--set", "commonLabels.team=a,podAnnotations.b=c,daemonsetAnnotations.d=e,cluster.name=prod"),
        *("--set", "spegelGossip.mirroredRegistries={https://ghcr.io,http://registry.lan:5000}"),
        *("--set-json", r'spegelGossip.registryFilters=["^ghcr\\.io/secret/","a{1,2}"]'),
        *("--set-json", 'spegelGossip.tagPolicies=["latest$=never",".*=fresh:30s"]'),
        *("--set", "updateStrategy.rollingUpdate.maxSurge=0"),
        *("--set", "spegelGossip.logLevel=debug,spegelGossip.logFormat=console"),
        *("--set", "spegelGossip.defaultRegistry=ghcr.io,spegelGossip.containerdNamespace=other"),
    ],
}
for platform in sorted(path.name for path in (ROOT / "deploy" / "platforms").glob("*.yaml")):
    VARIANTS[platform] = ["--values", f"deploy/platforms/{platform}"]
