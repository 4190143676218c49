"""From a pod's events and the mirror's record to the source and the reason that `why` prints."""

import pytest

from fakes.kube_objects import EPOCH, at, event, workload
from kubectl_spegel_gossip.diagnosis import MirrorAccount, diagnose
from kubectl_spegel_gossip.kubelet import missing_pull_secrets, pulls_of
from lab.harbor import NO_DATABASE, VULNERABLE
from spegel_gossip.diagnostics.doctor.certificates import explain_unknown_issuer
from spegel_gossip.diagnostics.doctor.image import RegistryReport, RegistryStatus, image_findings
from spegel_gossip.endpoint.reasons import DeclineReason

IMAGE = "registry.test/app:v1"
MB = 1_000_000
NOW = 100
PULLING = event(0, "Pulling", f'Pulling image "{IMAGE}"')
CREATING = {"waiting": {"reason": "ContainerCreating"}}
BACKING_OFF = {"waiting": {"reason": "ImagePullBackOff", "message": f'Back-off pulling image "{IMAGE}"'}}
HEALTHY_REGISTRY = RegistryReport(summary="the registry serves the image now (200)")


def pulled(when, took, with_waiting=None):
    message = f'Successfully pulled image "{IMAGE}" in {took} ({with_waiting or took} including waiting).'
    return event(when, "Pulled", f"{message} Image size: 1234 bytes.")


def present(when):
    return event(when, "Pulled", f'Container image "{IMAGE}" already present on machine')


def failed(when, cause, count=1):
    wrapping = f'failed to pull and unpack image "{IMAGE}": failed to resolve reference "{IMAGE}"'
    message = f'Failed to pull image "{IMAGE}": rpc error: code = Unknown desc = {wrapping}: {cause}'
    return event(when, "Failed", message, count=count)


def record(ended, seconds, *, upstream=0, peers=0, unpacking=0.0, state="whole"):
    senders = ["n2", "n3"] if peers else []
    timing = {"state": state, "seconds": seconds, "unpacking": unpacking, "age": NOW - ended}
    return {"pull": timing | {"upstream": upstream, "peers": peers, "senders": senders}}


def why(events, explained=None, *, mirror_at=-60, registry=HEALTHY_REGISTRY, **pod):
    """The findings are those that the mirror's own code derives from `explained`."""
    explained = {"image": IMAGE, "node": "n1", "parts": []} | (explained or {})

    def findings():
        found = image_findings(explained, check_registry=lambda _: registry)
        return [{"summary": one.summary, "remedy": one.remedy} for one in found if one.level != "ok"]

    found = workload(IMAGE, **pod)
    [pull] = pulls_of(found, events)
    mirror = MirrorAccount(
        started_at=EPOCH + mirror_at, explained=explained, now=EPOCH + NOW, findings=findings
    )
    return diagnose(pull, mirror, node="n1", missing_secrets=missing_pull_secrets(found, events))


def test_a_quick_pull_has_its_sources_and_no_reason():
    found = why([PULLING, pulled(1, "850ms")], record(1, 0.7, upstream=2000, peers=12 * MB))

    assert (found.level, found.waited_s, found.reason) == ("ok", 0.85, "")
    assert found.source == "12.0 MB from n2 and n3, 2.0 kB from the registry"


def test_a_node_that_gave_way_says_why():
    explained = record(1, 0.7, peers=12 * MB)
    explained["pull"]["gave_way"] = "it is slow"

    found = why([PULLING, pulled(1, "850ms")], explained)

    assert found.source == "12.0 MB from n2 and n3; this node gave way to faster ones, because it is slow"


def test_the_first_pull_counts_after_the_container_has_restarted():
    assert why([PULLING, pulled(2, "2s"), present(50), pulled(60, "5ms")], restarts=2).waited_s == 2


def test_an_image_that_was_there_is_not_credited_with_another_pods_download():
    earlier = record(-20, 1, peers=MB)

    assert why([present(0)], earlier).source == "the image was already on the node"
    assert why([PULLING, pulled(0, "90ms")], earlier).source.startswith("the mirror saw no download")


def test_the_events_of_an_earlier_pod_with_the_same_name_are_ignored():
    old = failed(-50, "not found") | {"involvedObject": {"uid": "earlier"}}

    assert why([old, present(0)]).error == ""


def test_the_source_of_a_pull_before_the_mirrors_last_start_is_unknown():
    found = why([PULLING, pulled(30, "30s")], mirror_at=40)

    assert found.source == "unknown, because the pull began 40.0 s before this node's mirror last started"
    assert found.reason.startswith("the node's mirror was not running yet")


@pytest.mark.parametrize(
    "explained", [{"stored": False}, record(90, 20, upstream=MB)], ids=["removed", "pulled again"]
)
def test_the_source_is_unknown_once_the_image_has_left_the_node(explained):
    paused = {"resolution": {"source": "upstream", "why": "the mirror is paused", "remedy": "resume it"}}

    for since in ({}, paused):
        found = why([PULLING, pulled(30, "30s")], explained | since)

        assert found.source.startswith("unknown, because the mirror keeps only the last pull")
        assert found.reason == "downloading and unpacking took 30.0 s"


def test_a_bypass_is_the_reason_only_if_peers_did_not_send_the_image():
    paused = {"resolution": {"source": "upstream", "why": "the mirror is paused", "remedy": "resume it"}}

    assert why([PULLING, pulled(1, "1s")], paused).reason == "the mirror is paused"
    assert why([PULLING, pulled(20, "20s")], paused | record(20, 20, upstream=MB)).reason.endswith(
        "is paused"
    )
    assert why([PULLING, pulled(20, "20s")], paused | record(20, 20, peers=MB)).reason == "n2 and n3 are slow"


@pytest.mark.parametrize(
    ("events", "explained", "waited", "reason"),
    [
        ([pulled(20, "20s")], record(20, 19, upstream=9 * MB), 20, "the registry is slow"),
        ([pulled(20, "20s")], record(20, 19, peers=9 * MB), 20, "n2 and n3 are slow"),
        ([pulled(40, "40s")], record(15, 15, peers=MB, unpacking=25), 40, "unpacking is slow"),
        (
            [pulled(20, "20s")],
            record(20, 20, upstream=900 * MB),
            20,
            "downloading 900.0 MB from the registry took 20.0 s, at 45.0 MB/s",
        ),
        (
            [pulled(75, "12s", "1m15s")],
            record(75, 12, peers=MB),
            75,
            "it waited 1m3s behind other pulls on the node",
        ),
        (
            [failed(1, "503", 2), pulled(42, "2s")],
            record(42, 2, peers=MB),
            42,
            "2 failed attempts and the kubelet's back-off took 40.0 s",
        ),
    ],
)
def test_a_slow_pull_gets_the_reason_for_its_longest_phase(events, explained, waited, reason):
    found = why([PULLING, *events], explained)

    assert (found.level, found.waited_s, found.reason) == ("warn", waited, reason)
    assert found.remedy


def test_a_running_pull_shows_what_has_arrived():
    found = why([PULLING], record(NOW, NOW, upstream=5 * MB, state="arriving"), state=CREATING)

    assert (found.state, found.waited_s, found.source) == ("pulling", NOW, "5.0 MB from the registry so far")
    assert found.reason == "the registry is slow"


@pytest.mark.parametrize(
    "explained", [{"unfinished": 30.0}, {"resolution": {"source": "upstream", "why": "no holder"}}]
)
def test_a_failed_pull_has_the_registrys_error_as_the_mirror_found_it(explained):
    down = RegistryReport(RegistryStatus.FAILING, "cannot connect to registry.test", "check it")

    found = why([PULLING, failed(1, "404 Not Found")], explained, registry=down, state=BACKING_OFF)

    assert (found.level, found.reason, found.remedy) == (
        "fail",
        "cannot connect to registry.test",
        "check it",
    )
    assert found.error == "404 Not Found"


def test_a_ban_outranks_a_missing_pull_secret():
    banned = RegistryReport(RegistryStatus.BLOCKED, "blocked (403 with a web page)", "ask the registry")
    missing = event(0, "FailedToRetrieveImagePullSecret", "Unable to retrieve some image pull secrets (a)")

    found = why([missing, failed(1, "403 Forbidden")], {"unfinished": 30}, registry=banned, state=BACKING_OFF)

    assert (found.reason, found.remedy) == (banned.summary, banned.remedy)


def test_a_403_that_the_mirror_does_not_explain_may_also_be_a_ban():
    assert "blocks the node's address" in why([failed(1, "403 Forbidden")], state=BACKING_OFF).remedy


def test_a_failure_that_the_mirror_cannot_repeat_has_the_kubelets_error():
    found = why([PULLING, failed(1, "401 Unauthorized")], {"unfinished": 30.0}, state=BACKING_OFF)

    assert found.reason == "401 Unauthorized"
    assert "imagePullSecrets" in found.remedy


def test_a_ca_that_only_the_mirror_lacks_explains_no_slow_or_failed_pull():
    finding = explain_unknown_issuer(None, "registry.test", is_trusted=True)
    untested = RegistryReport(RegistryStatus.UNTESTED, finding.summary, finding.remedy)

    slow = why([PULLING, pulled(40, "40s")], record(40, 39, upstream=8 * MB), registry=untested)
    missing = why([PULLING, failed(1, "not found")], {"unfinished": 30}, registry=untested, state=BACKING_OFF)

    assert (slow.reason, missing.reason) == ("the registry is slow", "not found")


def test_without_events_the_mirrors_record_still_names_the_source():
    found = why([], record(3, 2, peers=MB))

    assert (found.state, found.waited_s, found.source) == ("unknown", None, "1.0 MB from n2 and n3")


def test_a_restart_after_the_events_expired_does_not_hide_the_pull():
    assert why([present(7200)], state={"running": {"startedAt": at(7200)}}, restarts=1).state == "unknown"


def running(since):
    return {"running": {"startedAt": at(since)}}


def test_a_pod_that_recovered_after_its_events_were_dropped_is_not_pulling():
    found = why([PULLING, failed(1, "401 Unauthorized", 5)], state=running(90))

    assert (found.state, found.waited_s, found.is_estimate) == ("pulled", 90, True)
    assert found.reason.startswith("at least 5 failed attempts")
    assert "registry" not in found.remedy


@pytest.mark.parametrize(
    ("pod", "state"),
    [
        ({"state": running(2)}, "pulled"),
        ({"state": {"terminated": {"startedAt": at(2), "exitCode": 0}}}, "pulled"),
        ({"state": running(90), "restarts": 3}, "unknown"),
        ({"state": {"waiting": {"reason": "CrashLoopBackOff"}}}, "unknown"),
        ({"state": {"waiting": {"reason": "CreateContainerConfigError"}}}, "unknown"),
    ],
)
def test_the_status_shows_that_a_pull_without_its_last_event_is_over(pod, state):
    found = why([PULLING], **pod)

    assert (found.state, found.level) == (state, "ok")


def test_the_events_of_a_restart_do_not_stand_in_for_those_that_were_dropped():
    pod = workload(IMAGE, state=running(61), restarts=1)
    pod["status"]["containerStatuses"][0]["lastState"] = {"terminated": {"startedAt": at(30)}}

    for restart in (present(60), pulled(60, "5ms")):
        [pull] = pulls_of(pod, [PULLING, restart])
        assert (pull.state, pull.waited(NOW)) == ("pulled", 30)


def test_an_evicted_pod_is_not_pulling():
    pod = workload(IMAGE, state={"terminated": {"reason": "ContainerStatusUnknown", "startedAt": None}})
    pod["status"]["phase"] = "Failed"

    assert pulls_of(pod, [PULLING])[0].state == "unknown"


def test_the_error_in_the_status_outranks_an_older_event():
    state = {"waiting": {"reason": "ErrImagePull", "message": "401 Unauthorized"}}

    assert why([PULLING, failed(1, "not found")], state=state).error == "401 Unauthorized"


@pytest.mark.parametrize(
    ("failure", "is_named"),
    [
        (failed(1, "401 Unauthorized"), True),
        (failed(1, "503"), False),
        (failed(90, "401 Unauthorized"), False),
    ],
)
def test_a_missing_pull_secret_is_the_reason_for_a_refusal_until_it_is_created(failure, is_named):
    message = "Unable to retrieve some image pull secrets (regcred); attempting to pull may not succeed."
    events = [event(0, "FailedToRetrieveImagePullSecret", message), PULLING, failure]

    assert why(events, state=BACKING_OFF).reason.endswith("the pull secret regcred") == is_named


def test_each_image_is_listed_once_in_the_kubelets_order():
    pod = workload(IMAGE, state=CREATING)
    pod["spec"]["initContainers"] = [
        {"name": "setup", "image": "setup:v1"},
        {"name": "migrate", "image": IMAGE},
    ]

    assert [(one.image, one.containers, one.state) for one in pulls_of(pod, [])] == [
        ("setup:v1", ["setup"], "waiting"),
        (IMAGE, ["migrate", "app"], "waiting"),
    ]


@pytest.mark.parametrize(
    ("probe", "error", "origin", "is_lost"),
    [
        (RegistryStatus.NOT_FOUND, f"{IMAGE}: not found", "pulled", True),
        (RegistryStatus.DENIED, f"{IMAGE}: not found", "pulled", True),
        (RegistryStatus.DENIED, f"{IMAGE}: not found", "retagged", False),
        (RegistryStatus.DENIED, "401 Unauthorized", "pulled", False),
        (RegistryStatus.DENIED, "no match for platform in manifest: not found", "pulled", False),
    ],
)
def test_an_image_that_the_registry_has_lost_is_not_blamed_on_the_pod(probe, error, origin, is_lost):
    explained = {
        "unfinished": 5,
        "resolution": {"source": "upstream", "outage_cover": True, "inputs": {"image": origin}},
        "parts": [{"platform": "", "holders": [{"name": "n2", "kind": "complete"}]}],
    }
    registry = RegistryReport(probe, "refused", "check the image name and the pod's imagePullSecrets")

    found = why([PULLING, failed(1, error)], explained, registry=registry, state=BACKING_OFF)

    assert found.remedy.startswith("the registry has lost the image, which is still on n2") == is_lost
    assert ("imagePullSecrets" in found.remedy) != is_lost
    assert "outage start registry.test/app " in found.remedy


@pytest.mark.parametrize(
    "error", ["unexpected status: 500 Internal Server Error", "net/http: timeout awaiting response headers"]
)
def test_the_refusal_of_a_probe_is_not_blamed_on_a_secret_that_gets_further(error):
    explained = {
        "unfinished": 5,
        "resolution": {"source": "upstream", "outage_cover": True, "inputs": {"image": "pulled"}},
        "parts": [{"platform": "", "holders": [{"name": "n2", "kind": "complete"}]}],
    }
    registry = RegistryReport(
        RegistryStatus.DENIED, "refused", "check the image name and the pod's imagePullSecrets"
    )

    found = why([PULLING, failed(1, error)], explained, registry=registry, state=BACKING_OFF)

    assert found.reason == error
    assert [one in found.remedy for one in ("`login`", "outage start", "imagePullSecrets")] == [
        True,
        True,
        False,
    ]


def test_a_refusal_by_the_policy_comes_before_the_outage():
    refusal = {
        "source": "upstream",
        "unknown_login": True,
        "why": DeclineReason.UNKNOWN_LOGIN.words(),
        "remedy": "use another secret",
    }
    explained = {"unfinished": 5, "resolution": refusal, "parts": []}
    registry = RegistryReport(RegistryStatus.FAILING, "cannot connect", "check the proxy")

    found = why([PULLING, failed(1, "connection refused")], explained, registry=registry, state=BACKING_OFF)

    assert ("the policy `login`" in found.reason, found.remedy) == (True, "use another secret")


URL = "https://registry.test/v2/app/manifests/sha256:0123"
DOWNLOAD = "failed to copy: httpReadSeeker: failed open:"
NAME_ERRORS = {
    "1.6": "pulling from host registry.test:443 failed with status code [manifests v1]: {status}",
    "2.4": f"failed to resolve image: unexpected status from HEAD request to {URL}: {{status}}",
}
DOWNLOAD_ERRORS = {
    "1.6": f"{DOWNLOAD} unexpected status code {URL}: {{status}} - Server message: unknown: {{message}}",
    "2.4": f"{DOWNLOAD} unexpected status from GET request to {URL}: {{status}}\nunknown: {{message}}",
}
"""Both tables have the wording of real containerds, by version."""


def why_private(error, holders=("n2",)):
    """Diagnose a pull from a registry that tells the mirror's probe only that it needs a login."""
    explained = {
        "unfinished": 5,
        "resolution": {"source": "upstream", "outage_cover": True, "inputs": {"image": "pulled"}},
        "parts": [{"platform": "", "holders": [{"name": name, "kind": "complete"} for name in holders]}],
    }
    denied = RegistryReport(
        RegistryStatus.DENIED, "refused", "check the image name and the pod's imagePullSecrets"
    )
    return why([PULLING, failed(1, error)], explained, registry=denied, state=BACKING_OFF)


@pytest.mark.parametrize("version", DOWNLOAD_ERRORS)
@pytest.mark.parametrize(
    ("status", "message", "advice"),
    [
        ("412 Precondition Failed", VULNERABLE, "vulnerability scan"),
        ("403 Forbidden", "rule 7 applies", "vulnerability scan"),
        ("401 Unauthorized", NO_DATABASE, "database"),
    ],
)
def test_a_refused_download_is_explained_by_the_registrys_message(version, status, message, advice):
    found = why_private(DOWNLOAD_ERRORS[version].format(status=status, message=message))

    assert found.reason.endswith(f'(HTTP {status}: "{message}")')
    assert advice in found.remedy
    assert "imagePullSecrets" not in found.remedy
    assert "outage start" not in found.remedy


@pytest.mark.parametrize("version", NAME_ERRORS)
@pytest.mark.parametrize(
    ("status", "may_be_login"), [("412 Precondition Failed", False), ("403 Forbidden", True)]
)
def test_a_refused_name_is_explained_by_its_status_alone(version, status, may_be_login):
    found = why_private(NAME_ERRORS[version].format(status=status))

    assert found.reason.endswith(f"(HTTP {status})")
    assert "policy" in found.remedy
    assert ("imagePullSecrets" in found.remedy) == may_be_login


def test_a_long_message_is_shortened_to_one_line():
    found = why_private(
        DOWNLOAD_ERRORS["2.4"].format(status="412 Precondition Failed", message="no\n" * 1000)
    )

    assert found.reason.endswith(f'"{"no " * 100}...")')


@pytest.mark.parametrize("holders", [[], ["n2"]])
@pytest.mark.parametrize(
    "error", [f"{IMAGE}: not found", f"{DOWNLOAD} content at {URL} not found: not found"]
)
def test_a_private_image_that_is_not_found_may_be_missing_from_a_cache(error, holders):
    found = why_private(error, holders)

    assert found.reason == error
    assert "proxy cache" in found.remedy


def test_the_mirrors_own_502_is_not_taken_for_the_registrys_failure():
    found = why_private(f"{DOWNLOAD} {URL}: 502 Bad Gateway: the mirror left this download to the registry")

    assert found.remedy.startswith("the registry's policy may block the image")
