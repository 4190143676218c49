"""`why` on what a real kubelet and real mirrors have reported. `tests/kube/test_why.py` records it."""

import json
from functools import partial
from pathlib import Path

import pytest

from kubectl_spegel_gossip import session
from kubectl_spegel_gossip.asking import Asking
from kubectl_spegel_gossip.causes import CAUSES
from kubectl_spegel_gossip.diagnosis import diagnose
from kubectl_spegel_gossip.kubelet import missing_pull_secrets, pulls_of
from kubectl_spegel_gossip.mirror_account import MirrorAccount
from kubectl_spegel_gossip.obstacles import node_trouble, other_wait
from kubectl_spegel_gossip.pod_login import SANDBOX_LOGIN, login_for
from kubectl_spegel_gossip.pull_secrets import full_name
from kubectl_spegel_gossip.why import print_diagnosis
from lab.stuck_pods import STUCK_PODS

RECORDED = json.loads((Path(__file__).parents[2] / "golden/stuck-pods.json").read_text())


@pytest.fixture(autouse=True)
def _replay_reports(monkeypatch):
    """`Asking` gets the mirror's recorded reports in place of a `Kubectl`."""
    monkeypatch.setattr(session, "query", lambda reports, *_, **__: (next(reports), 0))


def failures(name, **options):
    return [one for one in diagnoses(name, **options) if one.level == "fail"]


def diagnoses(name, *, has_mirror=True, may_ask=True):
    recorded, is_absent = RECORDED[name], STUCK_PODS[name].node == "no mirror"
    ask = partial(Asking(iter(recorded["asked"])).ask, None)
    pod, events = recorded["pod"], recorded["events"]
    secrets = {
        one["name"]: recorded["secrets"].get(one["name"]) for one in pod["spec"].get("imagePullSecrets", [])
    }

    def diagnosis(pull):
        explained, findings = (
            {full_name(image): one for image, one in recorded[key].items()}
            for key in ("explained", "findings")
        )
        mirror = MirrorAccount(
            absence="the node's mirror is not running" if is_absent else "",
            ask=ask if may_ask and not is_absent else None,
            explained=explained.get(full_name(pull.image), {}),
            findings=lambda: findings.get(full_name(pull.image), []),
            now=recorded.get("now", 0),
        )
        login = login_for(pull.image, secrets, missing=missing_pull_secrets(pod, events))
        return diagnose(
            pull,
            mirror if has_mirror else MirrorAccount(is_forbidden=True, now=0),
            node="n2",
            read_login=lambda: SANDBOX_LOGIN if pull.is_sandbox else login,
        )

    return [diagnosis(pull) for pull in pulls_of(pod, events)]


@pytest.mark.parametrize("name", [name for name, case in STUCK_PODS.items() if case.cause])
def test_a_failed_pull_gets_its_cause_and_a_remedy(name, capsys):
    (failure,) = failures(name)
    print_diagnosis(failure, has_events=True)

    assert failure.cause == STUCK_PODS[name].cause
    assert STUCK_PODS[name].mistakes_in(capsys.readouterr().out) == []


@pytest.mark.parametrize("name", [name for name, case in STUCK_PODS.items() if case.cause])
def test_without_the_mirror_the_cause_is_at_most_less_precise(name):
    cause = STUCK_PODS[name].cause
    broader = {one.code for one in CAUSES if one.is_hidden or cause in one.refined_by}

    found = [one.cause for one in diagnoses(name, has_mirror=False) if one.state == "failed"]

    # Only the mirror knows the platform and the type of an image whose pull has succeeded.
    assert len(found) == (STUCK_PODS[name].content not in {"only arm64", "chart"})
    assert set(found) <= {"not-found" if cause == "not-served" else cause, *broader}


def test_a_cause_is_inferred_only_if_containerd_cannot_show_it():
    inferred = {name for name in STUCK_PODS if any(one.is_inferred for one in failures(name))}

    assert inferred == {
        "unreadable-secret-policy",
        "firewall",
        "firewall-policy",
        "bucket-unreachable-policy",
    }


@pytest.mark.parametrize("name", [name for name, one in RECORDED.items() if one["asked"]])
def test_without_asking_the_cause_is_unknown_or_marked_as_an_inference(name):
    (failure,) = failures(name, may_ask=False)

    assert failure.is_inferred or failure.cause in {"hidden", "hidden-download"}
    assert "did not ask the registry again" in failure.reason


@pytest.mark.parametrize("name", [name for name, case in STUCK_PODS.items() if not case.cause])
def test_a_pod_that_waits_for_something_else_gets_its_own_status_quoted(name):
    recorded = RECORDED[name]
    pod, events = recorded["pod"], recorded["events"]
    quote = node_trouble(pod, events, recorded.get("node")) or other_wait(pod, events)

    assert failures(name) == []
    assert STUCK_PODS[name].mistakes_in(quote or diagnoses(name)[0].reason) == []
