"""A company's rules for the mirror's namespace. Admission policies stand in for Kyverno and for a mesh."""

from kube.release import NAMESPACE
from kubelab.platforms import POLICY_FLAGS
from kubelab.runtime import PAUSE_IMAGE

API_SERVER_FLAGS = (*POLICY_FLAGS, "enable-admission-plugins=NodeRestriction,AlwaysPullImages")
OPT_OUT = "mesh.example.com/inject"
VALUES = {
    "commonLabels": {"team": "0042"},
    "podLabels": {OPT_OUT: "false", "empty": ""},
    "podAnnotations": {"owner": '{"name": "O\'Neil"}'},
}
"""The chart's values that satisfy the rules."""


def in_namespace(kind, **spec):
    return {
        "apiVersion": "v1",
        "kind": kind,
        "metadata": {"name": "team", "namespace": NAMESPACE},
        "spec": spec,
    }


def _policy(kind, version, spec, namespace=NAMESPACE, **binding):
    common = {"apiVersion": f"admissionregistration.k8s.io/{version}", "metadata": {"name": "company"}}
    pods = {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}
    where = {
        "resourceRules": [pods],
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace}},
    }
    return [
        common | {"kind": kind, "spec": {"matchConstraints": where, **spec}},
        common | {"kind": f"{kind}Binding", "spec": {"policyName": "company", **binding}},
    ]


_REQUIRED = {
    "expression": "has(object.metadata.labels.team) && has(object.metadata.annotations.owner)",
    "message": "a pod needs a team and an owner",
}
_SIDECAR = f'Object.spec.containers{{name: "proxy", image: "{PAUSE_IMAGE}"}}'
_INJECTION = f'[JSONPatch{{op: "add", path: "/spec/containers/0", value: {_SIDECAR}}}]'
_MESH = {
    "reinvocationPolicy": "Never",
    "matchConditions": [
        {"name": "meshed", "expression": f'object.metadata.?labels["{OPT_OUT}"].orValue("") != "false"'}
    ],
    "mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": _INJECTION}}],
}
_DEFAULTS = {"default": {"cpu": "500m", "memory": "128Mi"}, "defaultRequest": {"cpu": "10m"}}


def mesh_in(namespace):
    """Return the objects that add a sidecar with `PAUSE_IMAGE` to each new pod of a namespace."""
    return _policy("MutatingAdmissionPolicy", "v1beta1" if POLICY_FLAGS else "v1", _MESH, namespace)


RULES = [
    {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}},
    in_namespace("LimitRange", limits=[{"type": "Container", **_DEFAULTS}]),
    *_policy("ValidatingAdmissionPolicy", "v1", {"validations": [_REQUIRED]}, validationActions=["Deny"]),
    *mesh_in(NAMESPACE),
]
