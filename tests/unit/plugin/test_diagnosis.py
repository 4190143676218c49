"""From a pod's events and the mirror's record to the source and the reason that `why` prints."""

import base64
import json

import pytest

from fakes.kube_objects import EPOCH, at, event, node, workload
from fakes.probes_of_doctor import probed
from kubectl_spegel_gossip.diagnosis import diagnose
from kubectl_spegel_gossip.kubelet import missing_pull_secrets, pulls_of
from kubectl_spegel_gossip.mirror_account import MirrorAccount
from kubectl_spegel_gossip.obstacles import node_trouble, other_wait
from kubectl_spegel_gossip.pod_login import login_for
from lab.harbor import NO_DATABASE, VULNERABLE
from spegel_gossip.diagnostics.admin.shapes import finding_shape
from spegel_gossip.diagnostics.doctor.image import image_findings

IMAGE = "registry.test/app:v1"
MB = 1_000_000
NOW = 100
PULLING = event(0, "Pulling", f'Pulling image "{IMAGE}"')
CREATING = {"waiting": {"reason": "ContainerCreating"}}
BACKING_OFF = {"waiting": {"reason": "ImagePullBackOff", "message": f'Back-off pulling image "{IMAGE}"'}}
HEALTHY_REGISTRY = probed("served", status=200)
URL = "https://registry.test/v2/app/manifests/sha256:0123"
DOWNLOAD = "failed to copy: httpReadSeeker: failed open:"
HIDDEN = (
    'failed to do request: Head "registry-error:see the log": unsupported protocol scheme "registry-error"'
)
HIDDEN_DOWNLOAD = (
    f"{DOWNLOAD} unexpected status code http://127.0.0.1:21500/v2/app/blobs/sha256:0123?ns=registry.test: "
    "502 Bad Gateway: the mirror left this download to the registry, which failed too"
)
HELD = {
    "unfinished": 5,
    "resolution": {
        "source": "upstream",
        "outage_cover": True,
        "inputs": {"image": "pulled"},
        "resolved_at": EPOCH - 60,
    },
    "parts": [{"platform": "", "holders": [{"name": "n2", "kind": "complete"}]}],
}


def response(status):
    return f"unexpected status from HEAD request to {URL}: {status}"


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


def why(
    events,
    explained=None,
    *,
    mirror_at=-60,
    registry=HEALTHY_REGISTRY,
    secrets=(),
    is_old=False,
    status=None,
    **pod,
):
    """The findings are those that the mirror's own code derives from `explained`."""
    explained = {"image": IMAGE, "node": "n1", "parts": []} | (explained or {})

    def findings():
        found = map(finding_shape, image_findings(explained, check_registry=lambda _: registry))
        return [{key: one[key] for key in one if key != "image_cause" or not is_old} for one in found]

    found = workload(IMAGE, **pod)
    found["status"]["containerStatuses"][0] |= status or {}
    [pull] = pulls_of(found, events)
    mirror = MirrorAccount(
        started_at=EPOCH + mirror_at, explained=explained, now=EPOCH + NOW, findings=findings
    )
    readable = secrets if isinstance(secrets, dict) else dict.fromkeys(secrets)
    login = login_for(IMAGE, readable, missing=missing_pull_secrets(found, events))
    return diagnose(pull, mirror, node="n1", read_login=lambda: login)


def why_failed(error, probe=HEALTHY_REGISTRY, explained=None, **options):
    explained = explained or {"unfinished": 5}
    return why([PULLING, failed(1, error)], explained, registry=probe, state=BACKING_OFF, **options)


def test_a_quick_pull_has_its_sources_and_no_reason():
    found = why([PULLING, pulled(1, "850ms")], record(1, 0.7, upstream=2000, peers=12 * MB))

    assert (found.level, found.waited_s, found.reason) == ("ok", 0.85, "")
    assert found.source == "12.0 MB from n2 and n3, 2.0 kB from the registry"


def test_the_manifests_from_the_registry_are_no_failure_to_share():
    manifest = {"role": "manifest", "size": 423, "platform": "", "holders": [], "decision": {}}

    found = why([PULLING, pulled(1, "1s")], record(1, 1, upstream=423, peers=MB) | {"parts": [manifest]})

    assert (found.source, found.upstream) == ("1.0 MB from n2 and n3", 423)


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
            [failed(1, response(503), 2), pulled(42, "2s")],
            record(42, 2, peers=MB),
            42,
            "2 failed attempts and the kubelet's back-off took 40.0 s; in the last failure, the registry, or "
            "a server in front of it, fails (HTTP 503)",
        ),
    ],
)
def test_a_slow_pull_gets_the_reason_for_its_longest_phase(events, explained, waited, reason):
    found = why([PULLING, *events], explained)

    assert (found.level, found.waited_s, found.reason) == ("warn", waited, reason)
    assert found.remedy


def test_a_long_download_names_the_peers_that_passed_on_its_slowest_layer():
    explained = record(20, 20, peers=900 * MB)
    explained["pull"] |= {"registry_bound": True, "slowest_senders": ["n3"]}

    assert why([PULLING, pulled(20, "20s")], explained).reason.startswith("downloading 900.0 MB from n3 ")


@pytest.mark.parametrize(
    ("cpu_wait", "source", "is_named"), [(24, "peers", True), (6, "peers", False), (24, "upstream", False)]
)
def test_a_mirror_that_waited_for_a_cpu_explains_a_download_from_peers(cpu_wait, source, is_named):
    explained = record(30, 30, **{source: 600 * MB})
    explained["pull"] |= {"cpu_wait": cpu_wait, "cpu_remedy": "request more"}

    found = why([PULLING, pulled(30, "30s")], explained)

    assert ((found.reason, found.remedy) == ("the mirror waited 24 s for a CPU", "request more")) == is_named


def test_a_running_pull_shows_what_has_arrived():
    found = why([PULLING], record(NOW, NOW, upstream=5 * MB, state="arriving"), state=CREATING)

    assert (found.state, found.waited_s, found.source) == ("pulling", NOW, "5.0 MB from the registry so far")
    assert found.reason == "the registry is slow"


@pytest.mark.parametrize(
    "explained", [{"unfinished": 30.0}, {"resolution": {"source": "upstream", "why": "no holder"}}]
)
def test_a_probe_stands_in_for_a_hidden_error(explained):
    found = why_failed(HIDDEN, probed("unreachable"), explained)

    assert (found.level, found.cause, found.error) == ("fail", "unreachable", HIDDEN)
    assert found.is_inferred
    assert "an inference from a test" in found.reason


@pytest.mark.parametrize(
    ("error", "probe", "secrets", "cause"),
    [
        (HIDDEN, probed("denied", status=401), [], "denied"),
        (HIDDEN, probed("denied", status=401), ["regcred"], "denied"),
        (HIDDEN, probed("not-found", status=404), ["regcred"], "hidden"),
        (HIDDEN, probed("untested"), [], "hidden"),
        (HIDDEN, HEALTHY_REGISTRY, [], "hidden"),
        (HIDDEN_DOWNLOAD, probed("rate-limit", status=429, is_resolved=True), [], "rate-limit"),
        (HIDDEN_DOWNLOAD, probed("denied", status=401), [], "hidden-download"),
        (HIDDEN_DOWNLOAD, probed("unreachable"), [], "hidden-download"),
    ],
)
def test_a_probe_stands_in_only_for_a_step_that_the_pod_takes_alike(error, probe, secrets, cause):
    assert why_failed(error, probe, secrets=secrets).cause == cause


@pytest.mark.parametrize("probe", ["unknown-ca", "untested", "unreachable", "denied", "not-found", "policy"])
@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (response(429), "rate-limit"),
        (response(500), "server-error"),
        ("x509: certificate has expired or is not yet valid", "certificate-expired"),
        ("net/http: timeout awaiting response headers", "timeout"),
        ("failed to copy: write /data: no space left on device", "disk-full"),
    ],
)
def test_a_probe_never_contradicts_the_pods_error(error, cause, probe):
    found = why_failed(error, probed(probe))

    assert (found.cause, found.reason) == (cause, why_failed(error).reason)


def test_a_probe_says_more_about_the_same_status():
    banned = probed("node-blocked", status=403)

    assert why_failed(response(403), banned).cause == "node-blocked"
    assert why_failed(response(401), banned).cause == "denied"
    assert "blocks the node's address" in why_failed(response(403)).remedy


@pytest.mark.parametrize("state", ["arriving", "stopped"])
def test_the_pace_of_a_download_does_not_explain_a_failure(state):
    found = why_failed("something new", explained=record(NOW, 60, upstream=MB, state=state))

    assert (found.cause, found.reason, found.remedy) == ("unknown", "the cause is unknown", "")
    assert found.error == "something new"


@pytest.mark.parametrize("was_refused", [True, False])
def test_the_remedy_for_cover_is_given_only_if_the_policy_has_refused_the_pull(was_refused):
    decision = {"source": "upstream", "why": "the image is not public", "cover_remedy": "choose login"}
    decision |= {"remedy": "choose login"} if was_refused else {}

    found = why_failed(response(503), probed("unreachable"), {"resolution": decision})

    assert found.bypass == ("the image is not public" if was_refused else "")
    assert found.bypass_remedy == ("choose login" if was_refused else "")
    assert "choose login" not in found.remedy


def test_a_probe_explains_a_pull_that_hangs_but_not_one_that_has_succeeded():
    down = probed("unreachable")

    hanging = why([PULLING], {"unfinished": NOW}, registry=down, state=CREATING)
    finished = why([PULLING, pulled(40, "40s")], record(40, 39, upstream=8 * MB), registry=down)

    assert hanging.reason.startswith("cannot connect to registry.test")
    assert finished.reason.startswith("downloading 8.0 MB from the registry")


def test_a_ca_that_only_the_mirror_lacks_explains_no_slow_pull():
    slow = why([PULLING, pulled(40, "40s")], record(40, 39, upstream=8 * MB), registry=probed("untested"))

    assert slow.reason == "the registry is slow"


def test_findings_without_a_cause_are_shown_and_decide_nothing():
    found = why_failed(response(429), probed("unreachable"), is_old=True)

    assert found.cause == "rate-limit"
    assert found.findings == [
        {
            "summary": f"the pull of {IMAGE} is unfinished after 5 s: {probed('unreachable').reason}",
            "remedy": probed("unreachable").remedy,
        }
    ]
    assert why_failed(response(429), probed("unreachable")).findings == []


@pytest.mark.parametrize(("error", "is_suggested"), [(f"{IMAGE}: not found", True), (response(401), False)])
def test_a_name_is_suggested_only_if_the_registry_lacks_this_one(error, is_suggested):
    found = why_failed(error, probed("not-found", status=404), {"similar": ["registry.test/app:v0"]})

    assert ("did you mean registry.test/app:v0" in found.remedy) == is_suggested


def test_without_events_the_mirrors_record_still_names_the_source():
    found = why([], record(3, 2, peers=MB))

    assert (found.state, found.waited_s, found.source) == ("unknown", None, "1.0 MB from n2 and n3")


def test_a_restart_after_the_events_expired_does_not_hide_the_pull():
    assert why([present(7200)], state={"running": {"startedAt": at(7200)}}, restarts=1).state == "unknown"


def running(since):
    return {"running": {"startedAt": at(since)}}


def test_a_pod_that_recovered_after_its_events_were_dropped_is_not_pulling():
    found = why([PULLING, failed(1, response(401), 5)], state=running(90))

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
        (failed(1, response(401)), True),
        (failed(1, response(503)), False),
        (failed(90, response(401)), False),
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
    ("error", "origin", "secrets", "cause", "offers_outage"),
    [
        (f"{IMAGE}: not found", "pulled", ["regcred"], "not-served", True),
        (f"{IMAGE}: not found", "pulled", [], "not-served", False),
        (f"{IMAGE}: not found", "retagged", ["regcred"], "not-found", False),
        (response(401), "pulled", ["regcred"], "denied", False),
        (response(500), "pulled", ["regcred"], "server-error", True),
        ("no match for platform in manifest: not found", "pulled", [], "platform", False),
    ],
)
def test_an_outage_is_no_remedy_for_a_pod_that_may_lack_a_login(error, origin, secrets, cause, offers_outage):
    explained = HELD | {"resolution": HELD["resolution"] | {"inputs": {"image": origin}}}

    found = why_failed(error, probed("denied", status=401), explained, secrets=secrets)

    assert (found.cause, "outage start registry.test/app " in found.remedy) == (cause, offers_outage)


def test_a_failed_pull_also_says_why_peers_did_not_help():
    refusal = {"source": "upstream", "unknown_login": True, "why": "policy", "remedy": "use another secret"}

    found = why_failed("connection refused", probed("unreachable"), {"unfinished": 5, "resolution": refusal})

    assert (found.cause, found.bypass, found.bypass_remedy) == ("unreachable", "policy", "use another secret")


def warning(when, reason, message):
    return event(when, reason, message) | {"type": "Warning"}


def test_a_sandbox_image_fails_the_pod_until_the_kubelet_gets_further():
    pod = workload(IMAGE, state=CREATING)
    pod["status"]["phase"] = "Pending"
    error = 'failed to get sandbox image "pause:3.6": failed to pull image "pause:3.6": connection refused'
    sandbox = warning(-5, "FailedCreatePodSandBox", f"Failed to create pod sandbox: {error}")
    network = warning(-2, "FailedCreatePodSandBox", "no IP addresses")

    first, _ = pulls_of(pod, [sandbox])

    assert (first.image, first.state, first.error) == ("pause:3.6", "failed", "connection refused")
    assert [one.image for one in pulls_of(pod, [sandbox, PULLING])] == [IMAGE]
    assert [one.image for one in pulls_of(pod, [sandbox, network])] == [IMAGE]
    assert other_wait(pod, [sandbox, network]) == "FailedCreatePodSandBox: no IP addresses"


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
    explained = HELD if holders else HELD | {"parts": []}
    return why_failed(error, probed("denied", status=401), explained, secrets=["regcred"])


@pytest.mark.parametrize("version", DOWNLOAD_ERRORS)
@pytest.mark.parametrize(
    ("status", "message", "advice"),
    [
        ("412 Precondition Failed", VULNERABLE, "vulnerability scan"),
        ("403 Forbidden", "rule 7 applies", "whether a firewall or the registry's policy blocks"),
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

    assert f"(HTTP {status})" in found.reason
    assert "policy" in found.remedy
    assert ("pull secret" in found.reason) == may_be_login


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
    assert "proxy cache" in why_private(error, holders).remedy


@pytest.mark.parametrize(
    "phrase", ["Too Many Requests", "upstream: x509: certificate has expired, not found"]
)
def test_words_that_a_server_has_chosen_do_not_decide_the_cause(phrase):
    assert why_failed(f"{response(429)} {phrase}\nunknown: no space left on device").cause == "rate-limit"


@pytest.mark.parametrize(
    ("error", "is_named"),
    [
        ('failed to do request: Head "https://cache.test/v2/?ns=registry.test": connection refused', True),
        (f"{DOWNLOAD} content at http://127.0.0.1:21500/v2/?ns=registry.test not found: not found", False),
    ],
)
def test_a_host_from_hosts_toml_is_named_only_if_the_request_to_it_failed(error, is_named):
    assert ("is in hosts.toml" in why_failed(error).reason) == is_named


@pytest.mark.parametrize(
    ("probe", "cause"),
    [
        (probed("server-error", status=503), "server-error"),
        (probed("registry-fails"), "registry-fails"),
    ],
)
def test_a_hidden_outage_has_the_code_and_the_advice_of_a_visible_one(probe, cause):
    found = why_failed(HIDDEN, probe, HELD)

    assert (found.cause, "outage start" in found.remedy) == (cause, True)


def test_a_secret_that_the_user_may_read_is_not_blamed_on_a_guess():
    config = json.dumps({"auths": {"registry.test": {"username": "ada", "password": "valid"}}})
    data = {".dockerconfigjson": base64.b64encode(config.encode()).decode()}
    secrets = {"regcred": {"type": "kubernetes.io/dockerconfigjson", "data": data}}

    found = why_failed(HIDDEN, probed("denied", status=401), secrets=secrets)

    assert (found.cause, "password" in found.remedy) == ("hidden", False)


def test_a_hidden_403_has_the_code_of_a_visible_one():
    assert why_failed(HIDDEN, probed("denied", status=403)).cause == why_failed(response(403)).cause


@pytest.mark.parametrize(
    ("resolved_at", "probe", "secrets", "cause"),
    [
        (EPOCH - 60, probed("denied", status=401), ["regcred"], "not-served"),
        (EPOCH + 50, probed("denied", status=401), ["regcred"], "not-found"),
        (None, probed("denied", status=401), ["regcred"], "not-found"),
        (EPOCH + 50, probed("not-found", status=404), ["regcred"], "not-found"),
        (EPOCH + 50, probed("not-found", status=404), [], "not-served"),
        (EPOCH - 60, HEALTHY_REGISTRY, [], "not-found"),
    ],
)
def test_an_image_that_the_registry_has_served_since_is_not_lost(resolved_at, probe, secrets, cause):
    explained = HELD | {"resolution": HELD["resolution"] | {"resolved_at": resolved_at}}

    found = why_failed(f"{IMAGE}: not found", probe, explained, secrets=secrets)

    assert found.cause == cause
    assert found.remedy.startswith("wait for the kubelet's next attempt") == (cause == "not-found")


def test_a_later_pull_does_not_hide_what_the_probe_finds_now():
    explained = HELD | {"resolution": HELD["resolution"] | {"resolved_at": EPOCH + 50}}

    assert why_failed(f"{IMAGE}: not found", probed("no-route", status=404), explained).cause == "no-route"


def test_an_image_that_arrived_at_a_later_attempt_was_not_lost():
    found = why([PULLING, failed(1, f"{IMAGE}: not found"), pulled(42, "2s")], HELD)

    assert "in the last failure, the registry says that it does not have" in found.reason


@pytest.mark.parametrize(("state", "is_mentioned"), [("arriving", True), ("stopped", False)])
def test_an_attempt_that_began_after_the_error_is_mentioned_while_it_runs(state, is_mentioned):
    events = [PULLING | {"lastTimestamp": at(40), "count": 2}, failed(1, response(503))]

    found = why(events, record(NOW, 60, upstream=MB, state=state), state=BACKING_OFF)

    assert ("a later attempt began 1m0s ago" in found.reason) == is_mentioned


def secret(entry, created=-60):
    config = json.dumps({"auths": {"other.test": entry}}).encode()
    return {
        "metadata": {"creationTimestamp": at(created)},
        "type": "kubernetes.io/dockerconfigjson",
        "data": {".dockerconfigjson": base64.b64encode(config).decode()},
    }


@pytest.mark.parametrize(("created", "is_newer"), [(-60, False), (50, True)])
def test_a_secret_that_is_newer_than_the_error_has_not_been_tried(created, is_newer):
    found = why_failed(response(401), secrets={"regcred": secret({"username": "a"}, created)})

    assert found.remedy.startswith("a pull secret is newer than") == is_newer


@pytest.mark.parametrize(
    "error", ["illegal base64 data at input byte 4", "unable to parse auth field, must be"]
)
@pytest.mark.parametrize("is_reason", [False, True], ids=["older kubelets", "1.34"])
@pytest.mark.parametrize("bad", [secret({"auth": "user:password"}), None], ids=["readable", "forbidden"])
def test_a_secret_that_the_kubelet_cannot_parse_fails_the_pull(error, is_reason, bad):
    waiting = {"reason": error if is_reason else "ErrImagePull", "message": error}

    found = why([], state={"waiting": waiting}, secrets={"good": secret({"username": "a"}), "bad": bad})

    assert (found.level, found.cause) == ("fail", "invalid-secret")
    assert "the pull secret bad" in found.reason
    assert "good" not in found.reason


def test_without_events_a_secret_from_before_the_pod_has_been_tried():
    state = {"waiting": {"reason": "ErrImagePull", "message": response(401)}}

    assert "newer" not in why([], state=state, secrets={"regcred": secret({"username": "a"})}).remedy


CRASH = {"terminated": {"exitCode": 255, "reason": "Error", "startedAt": at(-50), "finishedAt": at(-1)}}
CRASH_LOOP = {"waiting": {"reason": "CrashLoopBackOff", "message": "back-off 10s"}}
CHANGED = event(-1, "Killing", "Container app definition changed, will be restarted")
OLD_IMAGE = {"image": "registry.test/app:v0", "imageID": "registry.test/app@sha256:0123"}


@pytest.mark.parametrize("notice", [[], [CHANGED]], ids=["by the name", "by the event"])
@pytest.mark.parametrize(
    "status",
    [{"state": running(-50)}, {"state": CRASH}, {"state": CRASH_LOOP, "lastState": CRASH, "restartCount": 1}],
    ids=["running", "terminated", "backing off"],
)
@pytest.mark.parametrize(
    ("events", "state"), [([PULLING], "pulling"), ([PULLING, failed(1, f"{IMAGE}: not found")], "failed")]
)
def test_the_status_of_the_earlier_image_says_nothing_about_a_new_one(notice, status, events, state):
    assert why([*notice, *events], status=OLD_IMAGE | status).state == state


def test_a_changed_image_is_timed_by_its_own_pull():
    status = {"state": running(21), "lastState": CRASH, "restartCount": 1}

    assert why([CHANGED, PULLING, pulled(20, "20s")], status=status).waited_s == 20


def test_another_name_for_the_same_image_is_no_change():
    assert why([present(0)], status=OLD_IMAGE).state == "present"


def test_the_error_of_a_corrected_name_says_nothing_about_the_new_one():
    typo = {"waiting": {"reason": "ImagePullBackOff", "message": 'Back-off pulling image "registry.test/ap"'}}
    earlier = event(-9, "Pulling", 'Pulling image "registry.test/ap"')

    assert why([earlier, PULLING], state=typo).state == "pulling"
    assert why([PULLING], state=typo).state == "failed"


def test_a_pull_for_a_restart_can_fail_behind_a_crash_loop():
    events = [pulled(-51, "1s"), failed(5, response(503))]

    assert why(events, state=CRASH_LOOP, status={"lastState": CRASH}).cause == "server-error"


@pytest.mark.parametrize(
    ("status", "quote"),
    [
        (
            {"state": CRASH_LOOP, "lastState": CRASH},
            "container app exited with 255 (CrashLoopBackOff: Error)",
        ),
        ({"state": CRASH}, "container app exited with 255 (Error): see `kubectl -n shop logs api -c app`"),
        (
            {"state": {"terminated": {"exitCode": 1, "message": "a\nexec format error"}}},
            "another architecture",
        ),
    ],
)
def test_a_crash_is_quoted(status, quote):
    pod = workload(IMAGE)
    pod["status"]["phase"] = "Running"
    pod["status"]["containerStatuses"][0] |= status

    assert quote in other_wait(pod, [])


def test_a_container_that_runs_again_is_no_obstacle():
    pod = workload(IMAGE)
    pod["status"]["phase"] = "Running"
    pod["status"]["containerStatuses"][0]["lastState"] = CRASH

    assert other_wait(pod, []) == ""


@pytest.mark.parametrize(("state", "cause"), [(CRASH, "platform"), (running(5), "")])
def test_an_image_for_another_platform_is_at_fault_unless_it_runs(state, cause):
    found = why([present(-60)], {"foreign_platform": "linux/arm64"}, state=state)

    assert (found.cause, "linux/arm64" in found.reason) == (cause, bool(cause))


def test_a_node_that_is_not_ready_is_named_with_or_without_the_right_to_read_it():
    pod, lost = workload(IMAGE), event(9, "NodeNotReady", "Node is not ready")

    assert node_trouble(pod, [], node("n1", is_ready=False)) == "node n1 is not ready"
    assert node_trouble(pod, [PULLING, lost], None) == "node n1 is not ready"
    assert node_trouble(pod, [PULLING, lost], node("n1")) == ""
    assert node_trouble(pod, [lost, present(20)], None) == ""


@pytest.mark.parametrize(("own", "is_queued"), [({}, True), ({"unfinished": 50}, False)])
def test_a_pull_that_containerd_has_not_begun_waits_behind_the_running_one(own, is_queued):
    found = why([PULLING], {"other_pulls": ["registry.test/big:v1"]} | own, state=CREATING)

    assert ("registry.test/big:v1" in found.reason) == is_queued


def test_an_earlier_pull_that_failed_in_unpacking_does_not_explain_a_wait_in_the_queue():
    explained = record(-5, 1, upstream=MB, state="failed")
    explained |= {"unfinished": NOW + 6, "other_pulls": ["registry.test/big:v1"]}

    assert "while the node pulls registry.test/big:v1" in why([PULLING], explained, state=CREATING).reason


CHART = {"artifact_type": "application/vnd.cncf.helm.config.v1+json"}
NO_COMMAND = {"waiting": {"reason": "CreateContainerError", "message": "no spec: no command specified"}}
NO_PROGRAM = {"terminated": {"exitCode": 128, "reason": "StartError", "message": "no such file"}}


@pytest.mark.parametrize("events", [[PULLING, pulled(1, "1s")], [present(0)]], ids=["pulled", "present"])
@pytest.mark.parametrize(
    ("state", "explained", "level", "cause"),
    [
        (NO_COMMAND, CHART, "fail", "not-an-image"),
        (NO_PROGRAM, CHART, "fail", "not-an-image"),
        (NO_COMMAND, {}, "warn", ""),
        (NO_PROGRAM, {}, "ok", ""),
        (CRASH, CHART, "ok", ""),  # A runtime for WebAssembly can run an artifact.
    ],
)
def test_an_artifact_is_at_fault_if_its_container_cannot_start(events, state, explained, level, cause):
    found = why(events, explained, state=state)

    assert (found.level, found.cause) == (level, cause)


@pytest.mark.parametrize(("slowest", "source"), [(["n3"], "n3"), ([], "the registry")])
def test_a_long_download_from_both_sources_names_the_longer_wait(slowest, source):
    explained = record(20, 20, upstream=400 * MB, peers=500 * MB)
    explained["pull"]["slowest_senders"] = slowest

    assert why([PULLING, pulled(20, "20s")], explained).reason == (
        f"downloading 900.0 MB took 20.0 s, at 45.0 MB/s, and the longest wait was for {source}"
    )
