"""Runs `why POD`, and saves what it has read. Usage: why_recorder.py FILE POD [--without-secrets]."""

import json
import sys
from pathlib import Path

from kubectl_spegel_gossip import session
from kubectl_spegel_gossip.kubectl import ForbiddenError, Kubectl
from kubectl_spegel_gossip.main import run_cli

RECORDING = Path(__file__).parents[1] / "golden/stuck-pods.json"

_UNUSED = {
    *("apiVersion", "resourceVersion", "generation", "observedGeneration", "managedFields", "annotations"),
    *("reportingComponent", "reportingInstance", "tolerations", "resources", "projected", "namespace"),
    *(
        "terminationMessagePath",
        "terminationMessagePolicy",
        "lastProbeTime",
        "lastTransitionTime",
        "eventTime",
    ),
    *("hostIP", "hostIPs", "podIP", "podIPs", "dnsPolicy", "schedulerName", "securityContext", "user"),
    *(
        "enableServiceLinks",
        "preemptionPolicy",
        "priority",
        "serviceAccount",
        "serviceAccountName",
        "qosClass",
    ),
    *("mountPath", "readOnly", "recursiveReadOnly", "terminationGracePeriodSeconds", "ready", "source"),
    *("owners", "namings", "leases", "partials", "zone", "diff", "age_s"),
}
"""The keys that the recording leaves out, to stay small."""


def update_recording(calls_by_pod, names):
    """Replace the lines of some pods, from the files that `main` has written. Keep only those of `names`."""
    inputs = json.loads(RECORDING.read_text()) | {name: _inputs(one) for name, one in calls_by_pod.items()}
    lines = (f"{json.dumps(name)}: {json.dumps(inputs[name])}" for name in names if name in inputs)
    RECORDING.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def _inputs(calls):
    inputs = {"secrets": {}, "explained": {}, "findings": {}, "asked": []}
    for name, arguments, result in calls:
        if name == "pod":
            inputs["pod"] = result
        elif name == "secret":
            inputs["secrets"][arguments[0]] = result
        elif arguments[0] == "events" and arguments[1].endswith(inputs["pod"]["metadata"]["name"]):
            inputs["events"] = result
        elif arguments[0] == "nodes" and result:
            inputs["node"] = {"status": {"conditions": result[0]["status"]["conditions"][-1:]}}
        elif "--ask-registry" in arguments:
            inputs["asked"].append(result[0])
        elif arguments[0] == "explain":
            inputs["explained"][arguments[-1]], inputs["now"] = result
        elif arguments[0] == "doctor":
            inputs["findings"][arguments[-1]] = [
                one for one in result[0]["findings"] if one["check"] == "image"
            ]
    return _trimmed(inputs)


def _trimmed(value):
    if isinstance(value, dict):
        return {key: _trimmed(one) for key, one in value.items() if key not in _UNUSED}
    return list(map(_trimmed, value)) if isinstance(value, list) else value


def _forbid(*_arguments, **_options):
    raise ForbiddenError("you may not get secrets")


def main(file, pod, *flags):
    calls = []

    def record(owner, name):
        original = getattr(owner, name)

        def recording(*arguments, **options):
            result = original(*arguments, **options)
            calls.append([name, [one for one in arguments if isinstance(one, str)], result])
            return result

        setattr(owner, name, recording)

    if flags:
        Kubectl.secret = _forbid
    for name in ("pod", "secret", "items_if_allowed"):
        record(Kubectl, name)
    record(session, "query")
    code = run_cli(["why", pod])
    Path(file).write_text(json.dumps(calls))
    return code


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
