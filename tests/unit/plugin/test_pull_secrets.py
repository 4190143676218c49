"""The entries of a pull secret that the kubelet would try. tests/kube compares some with a real kubelet."""

import base64
import json

import pytest

from kubectl_spegel_gossip.pull_secrets import SecretError, logins_for


def encode(text):
    return base64.b64encode(text.encode()).decode()


def secret(auths, *, kind="dockerconfigjson"):
    config = {"auths": auths} if kind == "dockerconfigjson" else auths
    return {"type": f"kubernetes.io/{kind}", "data": {f".{kind}": encode(json.dumps(config))}}


def tried(image, *keys):
    try:
        return [user for user, _ in logins_for(secret({key: {"username": key} for key in keys}), image)]
    except SecretError:
        return []


@pytest.mark.parametrize(
    ("key", "image", "matches"),
    [
        ("r.io", "r.io/team/app:v1", True),
        ("r.io", f"r.io/app:v1@sha256:{'0' * 64}", True),
        ("https://r.io/v2/", "r.io/app", True),
        ("http://r.io/v1/team", "r.io/team/app", True),
        ("https://r.io/v2", "r.io/app", False),
        ("R.io", "r.io/app", False),
        ("r.io:5000", "r.io:5000/app:v1", True),
        ("r.io:5000", "r.io/app", False),
        ("r.io", "r.io:443/app", False),
        ("*.r.io", "eu.r.io/app", True),
        ("*.r.io", "r.io/app", False),
        ("*.r.io", "a.eu.r.io/app", False),
        ("eu*.*.io", "eu1.r.io/app", True),
        ("*.io", "r.io:5000/app", False),
        ("r.io/team", "r.io/team-b/app", True),
        ("r.io/team/", "r.io/team-b/app", False),
        ("r.io/*", "r.io/app", False),
        ("r.io/app:v1", "r.io/app:v1", False),
        ("[fd00::1]:5000", "[fd00::1]:5000/app", True),
        ("localhost", "localhost/app", True),
        ("https://index.docker.io/v1/", "nginx", True),
        ("https://index.docker.io/v1/", "r.io/app", False),
        ("docker.io", "index.docker.io/team/app", True),
        ("docker.io/library", "nginx:1.27", True),
        ("index.docker.io/team", "team/app", False),
        ("registry-1.docker.io", "team/app", False),
    ],
)
def test_an_entry_matches_by_host_port_and_path(key, image, matches):
    assert tried(image, key) == [key] * matches


def test_all_matches_are_tried_from_the_most_specific():
    keys = ["r.io/team/app", "r.io/team", "r.io", "*.io"]

    assert tried("r.io/team/app", "q.io", *reversed(keys)) == keys


def test_the_hubs_index_counts_only_if_nothing_else_matches():
    assert tried("team/app", "https://index.docker.io/v1/", "docker.io") == ["docker.io"]


@pytest.mark.parametrize("kind", ["dockerconfigjson", "dockercfg"])
@pytest.mark.parametrize(
    "entry",
    [
        {"username": "ada", "password": "p:ä"},
        {"Username": "ada", "PASSWORD": "p:ä"},
        {"username": "other", "password": "other", "auth": encode("ada:p:ä")},
        {"auth": encode("ada:p:ä").rstrip("=") + "\n"},
    ],
)
def test_both_types_of_secret_give_their_login(kind, entry):
    assert logins_for(secret({"r.io": entry}, kind=kind), "r.io/app") == [("ada", "p:ä")]


@pytest.mark.parametrize(
    ("found", "said"),
    [
        ({"type": "Opaque", "data": {".dockerconfigjson": encode("hunter2")}}, "has the type Opaque"),
        ({"type": "kubernetes.io/dockercfg", "data": {".dockercfg": encode("hunter2")}}, "no Docker config"),
        (secret(["hunter2"]), "no Docker config"),
        (secret({}), "is empty"),
        (secret({"https://ada:hunter2@q.io": {}}), "no entry for r.io/app, but only for q.io:"),
        (secret({"r.io": {"identitytoken": "hunter2"}}), "no username"),
        (
            secret({"r.io": {"username": "ada"}, "q.io": {"auth": encode("hunter2")}}),
            "invalid entry for q.io",
        ),
        (secret({"r.io": {"username": "ada", "password": ["hunter2"]}}), "invalid entry"),
        (secret({"r.io": "hunter2"}), "invalid entry"),
    ],
)
def test_a_secret_that_a_pod_could_not_use_is_refused_without_its_values(found, said):
    with pytest.raises(SecretError, match=said) as raised:
        logins_for(found, "r.io/app")

    assert "hunter2" not in str(raised.value)
