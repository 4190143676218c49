"""What `cover` asks of which mirror, and what it concludes. tests/e2e/logins has the node's side."""

import base64
import json
from types import SimpleNamespace

import pytest

from fakes.kube_objects import mirror_pod, node, workload
from kubectl_spegel_gossip import earning, session
from kubectl_spegel_gossip.admin_requests import AdminRequests

OLD, NEW = "sha256:" + "0" * 64, "sha256:" + "1" * 64


def row(name, cause="no-login", *, digest=OLD, moved_to="", holders=("n1",)):
    cover = {"": "covered", "known-logins": "logins", "platform": "partial"}.get(cause, "none")
    words = {"reason": f"reason of {cause}", "remedy": f"remedy of {cause}"}
    place = {"name": name, "digest": digest, "moved_to": moved_to, "holders": holders}
    return place | words | {"cover": cover, "cause": cause}


def secret(name, password, host="r.io"):
    config = json.dumps({"auths": {host: {"username": "ada", "password": password}}})
    data = {".dockerconfigjson": base64.b64encode(config.encode()).decode()}
    metadata = {"name": name, "namespace": "shop"}
    return {"metadata": metadata, "type": "kubernetes.io/dockerconfigjson", "data": data}


def pod(name, image, *secrets, node="n1", **spec):
    found = workload(image, node=node)
    found["metadata"] |= {"name": name, "uid": name}
    found["spec"] |= spec | {"imagePullSecrets": [{"name": one} for one in secrets]}
    found["status"]["containerStatuses"][0]["imageID"] = f"r.io/app@{OLD}"
    return found


class Mirrors:
    """Stands in for the commands in the pods. The registry accepts the password `right`."""

    def __init__(self):
        self.rows, self.pulls, self.rests, self.grants = [], [], [], set()
        self.broken_nodes, self.failure = set(), ""
        self.catalog = {"members": 2, "missing": {}, "unreachable": {}, "truncated": False}

    def run(self, _kubectl, mirrors, _arguments, **_):
        granted = {image.partition("@")[0] for image, _ in self.grants}
        rows = [
            row(one["name"], "known-logins", digest=one["digest"], moved_to=one["moved_to"])
            if one["cause"] == "no-login" and one["name"].partition(":")[0] in granted
            else one
            for one in self.rows
        ]
        return session.Outcome(
            0, json.dumps(self.catalog | {"images": rows}).encode(), b"", mirrors[0].node, 0
        )

    def post(self, mirror, *, image, logins, tries):
        if mirror.node in self.broken_nodes:
            raise session.SessionError(f"the mirror on node {mirror.node} failed (no socket)")
        return self._earn(mirror.node, image, [one["password"] for one in json.loads(logins)], int(tries))

    def _earn(self, node, image, passwords, tries):
        report = {"outcome": "untried", "detail": "", "login": None, "refused": [], "rest_s": 0}
        if any((image, one) in self.grants for one in passwords):
            return report | {"outcome": "known"}
        for index, password in enumerate(passwords[:tries]):
            self.pulls.append((node, image, password))
            report |= {"outcome": self.failure or "unauthorised", "rest_s": 15}
            if self.failure:
                break
            if password == "right":  # noqa: S105 - a test's
                self.grants.add((image, password))
                return report | {"outcome": "earned", "login": index}
            report["refused"].append(index)
        return report if passwords else report | {"outcome": "no-secret"}


@pytest.fixture
def mirrors(cluster, monkeypatch):
    mirrors = Mirrors()
    monkeypatch.setattr(session, "run", mirrors.run)
    monkeypatch.setattr(AdminRequests, "post", mirrors.post)
    monkeypatch.setattr(earning, "time", SimpleNamespace(sleep=mirrors.rests.append, monotonic=lambda: 0))
    cluster.set(secrets=[secret("right", "right"), secret("wrong", "wrong"), secret("other", "x", "q.io")])
    return mirrors


@pytest.fixture
def cover(cluster, plugin):
    def run(*pods, flags=()):
        own = [mirror_pod("n1"), mirror_pod("n2")]
        own[0]["metadata"]["ownerReferences"] = [{"uid": "mirror"}]
        own[0]["spec"]["containers"][0]["image"] = "r.io/mirror:v1"
        own[0]["spec"]["imagePullSecrets"] = [{"name": "own"}]
        cluster.set(pods=[*own, *pods])
        return plugin.run("cover", "-A", *flags)

    return run


def test_hundreds_of_pods_cost_one_pull_for_each_image_and_login(mirrors, cover):
    mirrors.rows = [row("r.io/app:v1"), row("r.io/setup:v1"), row("docker.io/library/nginx:latest", "")]
    setup = [{"name": "setup", "image": "r.io/setup:v1"}, {"name": "web", "image": "nginx"}]
    pods = [pod(f"api-{number}", "r.io/app:v1", "right", initContainers=setup) for number in range(300)]
    done = pod("done", "r.io/gone:v1")
    done["status"]["phase"] = "Succeeded"

    result = cover(*pods, pod("alike", f"r.io/app:v1@{OLD}", "right", "other"), done)

    assert mirrors.pulls == [("n1", f"r.io/{name}@{OLD}", "right") for name in ("app", "setup")]
    assert mirrors.rests == [0, 15]
    assert (result.code, result.stdout.startswith("301 of 301 pods")) == (0, True), result.stdout
    assert "[3/3] shop: r.io/setup:v1: earned cover" in result.stderr


def test_each_node_is_asked_in_one_go_and_only_about_the_images_that_its_pods_have_pulled(mirrors, cover):
    nodes_of = {"a": ["n1", "n2"], "b": ["n1"], "c": ["n2"], "d": ["n1", "n2"], "e": ["n2"]}
    mirrors.rows = [row(f"r.io/{name}:v1", holders=["n1", "n2"]) for name in nodes_of]

    cover(
        *(pod(name + on, f"r.io/{name}:v1", "right", node=on) for name in nodes_of for on in nodes_of[name])
    )

    expected = [("n1", "b"), *(("n2", name) for name in "acde")]
    assert mirrors.pulls == [(node, f"r.io/{name}@{OLD}", "right") for node, name in expected]


def test_a_moved_tag_earns_cover_for_the_image_that_an_outage_would_serve(mirrors, cover):
    mirrors.rows = [row("r.io/app:v1", digest=NEW, holders=["n2"]), row("r.io/app:v1", moved_to=NEW)]

    assert cover(pod("api", "r.io/app:v1", "right")).code == 0
    assert mirrors.pulls == [("n2", f"r.io/app@{NEW}", "right")]


@pytest.mark.parametrize(
    ("is_own", "passwords"), [(True, ["wrong"]), (False, ["right", "wrong"])], ids=["own", "inherited"]
)
def test_the_service_accounts_secret_counts_unless_the_pod_names_its_own(
    cluster, mirrors, cover, is_own, passwords
):
    metadata = {"name": "default", "namespace": "shop"}
    cluster.set(serviceaccounts=[{"metadata": metadata, "imagePullSecrets": [{"name": "right"}]}])
    mirrors.rows, api = [row("r.io/app:v1")], pod("api", "r.io/app:v1", "wrong")
    api["metadata"]["managedFields"] = [
        {"fieldsV1": {"f:spec": {"f:imagePullSecrets": {}} if is_own else {}}}
    ]

    cover(api)

    assert [password for *_, password in mirrors.pulls] == passwords


@pytest.mark.parametrize(
    ("secrets", "cause", "words"),
    [
        (["wrong"], "known-logins", "the registry rejects the pod's login"),
        (["none"], "known-logins", "the pull secret none does not exist"),
        (["other"], "known-logins", "the pull secret other has no entry for r.io/app"),
        ([], "known-logins", "credential provider"),
        (["right"], "private", "remedy of private"),
        (["right"], "platform", "remedy of platform"),
    ],
)
def test_a_gap_gets_its_reason_and_the_exit_code(mirrors, cover, secrets, cause, words):
    mirrors.rows = [row("r.io/app:v1", cause)]

    result = cover(pod("api", "r.io/app:v1", *secrets))

    assert (result.code, words in result.stdout, "0 of 1 pod " in result.stdout) == (1, True, True)
    assert not (cause == "private" and mirrors.pulls)


def test_an_invalid_secret_is_a_gap_even_for_a_public_image(cluster, mirrors, cover):
    cluster.set(secrets=[secret("bad", "") | {"data": {".dockerconfigjson": "e30x"}}])
    mirrors.rows = [row("r.io/app:v1", "")]

    assert "the pull secret bad has no Docker config" in cover(pod("api", "r.io/app:v1", "bad")).stdout


def test_a_secret_that_the_operator_may_not_read_is_named(cluster, mirrors, cover):
    cluster.set(rights=[["pods", ""]])
    mirrors.rows = [row("r.io/app:v1")]

    result = cover(pod("api", "r.io/app:v1", "right"))

    assert (result.code, "you may not read the pull secret right" in result.stdout) == (1, True)
    assert ("serviceaccounts, nodes, which you may not list" in result.stdout, "[1/1]" in result.stderr) == (
        True,
        False,
    )


def many(mirrors, *secrets):
    mirrors.rows = [row(f"r.io/app{number}:v1") for number in range(5)]
    return [pod(f"api-{number}", one["name"], *secrets) for number, one in enumerate(mirrors.rows)]


@pytest.mark.parametrize(
    ("secrets", "passwords"),
    [(["wrong"], ["wrong"] * earning.MAX_REFUSALS), (["wrong", "right"], ["wrong", *["right"] * 5])],
)
def test_a_rejected_login_is_not_tried_for_every_image(mirrors, cover, secrets, passwords):
    cover(*many(mirrors, *secrets))

    assert [password for *_, password in mirrors.pulls] == passwords


@pytest.mark.parametrize("failure", ["registry_down", "timed_out", "rate_limited"])
def test_a_failing_registry_gets_one_pull_and_earlier_grants_still_count(mirrors, cover, failure):
    mirrors.failure, mirrors.grants = failure, {(f"r.io/app4@{OLD}", "right")}

    images = json.loads(cover(*many(mirrors, "right"), flags=["--json"]).stdout)["images"]

    assert len(mirrors.pulls) == 1
    assert [one["is_covered"] for one in images] == [False] * 4 + [True]
    assert len({one["reason"] for one in images[:4]}) == 1


def test_a_dry_run_pulls_nothing(mirrors, cover):
    result = cover(*many(mirrors, "right"), flags=["--dry-run"])

    assert (result.code, mirrors.pulls, "without --dry-run" in result.stdout) == (1, [], True)


def test_a_node_whose_mirror_fails_is_passed_over(mirrors, cover):
    mirrors.broken_nodes = {"n1"}
    mirrors.rows = [row("r.io/app:v1", holders=["n1", "n2"]), row("r.io/lone:v1")]

    result = cover(pod("api", "r.io/app:v1", "right"), pod("lone", "r.io/lone:v1", "right"))

    assert mirrors.pulls == [("n2", f"r.io/app@{OLD}", "right")]
    assert (result.code, "the mirror on node n1 failed (no socket)" in result.stdout) == (1, True)


def owner(name, image, *secrets, status=None, owners=(), **spec):
    """A workload of any kind."""
    pod_spec = {"containers": [{"name": "app", "image": image}], **spec}
    template = {"template": {"spec": pod_spec | {"imagePullSecrets": [{"name": one} for one in secrets]}}}
    metadata = {"name": name, "namespace": "shop", "uid": name, "ownerReferences": list(owners)}
    return {
        "metadata": metadata,
        "spec": template | {"jobTemplate": {"spec": template}},
        "status": status or {},
    }


@pytest.mark.parametrize(
    "kind",
    ["cronjob", "daemonset", "deployment", "job", "replicaset", "replicationcontroller", "statefulset"],
)
def test_a_template_without_pods_earns_cover_for_its_rotated_secret(cluster, mirrors, cover, kind):
    mirrors.rows = [row("r.io/app:v1", "known-logins")]
    cluster.set(**{f"{kind}s": [owner("idle", "r.io/app:v1", "right")]})

    before, after = cover(flags=["--dry-run"]), cover()

    assert (before.code, f"(shop: {kind}/idle, with right)" in before.stdout) == (1, True)
    assert (after.code, "1 of 1 pod template " in after.stdout) == (0, True)
    assert mirrors.pulls == [("n1", f"r.io/app@{OLD}", "right")]


def test_a_template_uses_its_service_accounts_secret_unless_it_names_its_own(cluster, mirrors, cover):
    account = {"metadata": {"name": "jobs", "namespace": "shop"}, "imagePullSecrets": [{"name": "right"}]}
    jobs = [
        owner(name, "r.io/app:v1", *own, serviceAccountName="jobs") for name, *own in (["a"], ["b", "wrong"])
    ]
    cluster.set(serviceaccounts=[account], cronjobs=jobs)
    mirrors.rows = [row("r.io/app:v1")]

    images = json.loads(cover(flags=["--json"]).stdout)["images"]

    assert [(one["templates"], one["is_covered"]) for one in images] == [
        (["cronjob/a"], True),
        (["cronjob/b"], False),
    ]


def test_templates_that_start_no_more_pods_and_the_mirrors_own_do_not_count(cluster, mirrors, cover):
    cluster.set(
        jobs=[owner("done", "r.io/gone:v1", status={"conditions": [{"type": "Complete", "status": "True"}]})],
        replicasets=[owner("past", "r.io/gone:v1", owners=[{"controller": True, "uid": "app"}])],
        daemonsets=[
            owner("mirror", "mirror:new"),
            owner("gpu", "r.io/gpu:v1", status={"desiredNumberScheduled": 0}),
        ],
    )

    assert json.loads(cover(flags=["--json"]).stdout)["images"] == []


def test_the_mirrors_own_image_earns_cover_but_gets_no_verdict(cluster, mirrors, cover):
    cluster.set(
        secrets=[secret("own", "right") | {"metadata": {"name": "own", "namespace": "spegel-gossip"}}]
    )
    mirrors.rows = [row("r.io/mirror:v1")]

    assert json.loads(cover(flags=["--json"]).stdout)["images"] == []
    assert mirrors.pulls == [("n1", f"r.io/mirror@{OLD}", "right")]


def test_an_image_that_no_node_has_gets_the_command_that_pulls_it(cluster, mirrors, cover):
    cluster.set(cronjobs=[owner("yearly", "r.io/app:v1", "other", "right"), owner("open", "nginx")])

    result = cover()

    assert result.code == 1
    assert "`kubectl spegel-gossip prefetch r.io/app:v1 --secret shop/right`" in result.stdout
    assert "`kubectl spegel-gossip prefetch docker.io/library/nginx:latest`" in result.stdout


def test_the_promise_names_the_nodes_that_it_leaves_out(cluster, mirrors, cover):
    mirrors.rows, mirrors.catalog["members"] = [row("r.io/app:v1", "")], 3
    nodes = [node("n1"), node("n2"), node("bare", labels={"pool": "gpu"}), node("down", is_ready=False)]
    cluster.set(nodes=[*nodes, node("unit", labels={"spegel-gossip/systemd": "true"})])
    pods = [pod(name, "r.io/app:v1", node=name) for name in ("n1", "down", "unit")]

    result = cover(*pods)

    assert (result.code, result.stdout.startswith("3 of 3 pods")) == (0, True)
    assert "leaves out any pod that starts on bare and down" in result.stdout

    cluster.set(
        deployments=[owner("gpu", "r.io/app:v1", nodeSelector={"pool": "gpu"}), owner("any", "r.io/app:v1")]
    )
    result = cover(*pods, pod("stuck", "r.io/app:v1", node="bare"))

    assert (result.code, "3 of 4 pods and 1 of 2 pod templates" in result.stdout) == (1, True)
    assert "no mirror is ready on bare" in result.stdout
    assert "(shop: deployment/gpu and stuck)" in result.stdout


def test_a_pods_node_is_left_out_even_if_the_operator_may_not_list_nodes(cluster, mirrors, cover):
    cluster.set(rights=[["pods", ""]])
    mirrors.rows = [row("r.io/app:v1", "")]

    result = cover(pod("stuck", "r.io/app:v1", node="bare"), flags=["--json"])

    report = json.loads(result.stdout)
    assert (result.code, report["nodes_left_out"], "cronjobs" in report["unread"]) == (1, ["bare"], True)


def in_doubt(name):
    return row(name, "unreachable") | {"cover": "unknown", "reachable_cover": "covered"}


@pytest.mark.parametrize(
    ("catalog", "reasons"),
    [
        ({"unreachable": {"n2": ""}}, ["cover is unknown: the peer port fails on n2"] * 2),
        ({"members": 1}, ["cover is unknown: the mirror that was asked sees 1 of 2 mirrors"] * 2),
        ({"missing": {"n2": ""}}, ["", "cover is unknown: no list of images from n2"]),
    ],
)
def test_what_the_mirror_could_not_see_is_unknown(mirrors, cover, catalog, reasons):
    mirrors.catalog |= catalog
    mirrors.rows = [in_doubt("r.io/app:v1") if "unreachable" in catalog else row("r.io/app:v1", "")]

    result = cover(pod("api", "r.io/app:v1"), pod("far", "r.io/far:v1", node="n2"), flags=["--json"])

    assert (result.code, [one["reason"] for one in json.loads(result.stdout)["images"]]) == (1, reasons)


@pytest.mark.parametrize("member", ["n3", "127.0.0.3:21501"], ids=["dead", "never joined"])
def test_a_node_that_is_down_is_no_firewall(cluster, mirrors, cover, member):
    cluster.set(nodes=[node("n1"), node("n2"), node("n3", is_ready=False)])
    mirrors.rows, mirrors.catalog["unreachable"] = [in_doubt("r.io/app:v1")], {member: ""}
    lost = mirror_pod("n3")
    lost["status"]["podIP"] = "127.0.0.3"

    result = cover(pod("api", "r.io/app:v1"), lost)

    assert (result.code, "leaves out any pod that starts on n3" in result.stdout) == (0, True)


@pytest.mark.parametrize(("rights", "code"), [(None, 0), ([["pods", ""]], 1)], ids=["listed", "unknown"])
def test_a_dead_member_whose_node_was_deleted_is_no_firewall(cluster, mirrors, cover, rights, code):
    cluster.set(nodes=[node("n1"), node("n2")], rights=rights)
    mirrors.rows, mirrors.catalog["unreachable"] = [in_doubt("r.io/app:v1")], {"n3": ""}

    result = cover(pod("api", "r.io/app:v1"))

    assert (result.code, "the peer port fails on n3" in result.stdout) == (code, bool(code))


def test_a_namespace_without_pods_is_no_all_clear(mirrors, plugin):
    result = plugin.run("cover", "-n", "shpo")

    assert (result.code, "there is no pod in namespace shpo" in result.stderr) == (1, True)


def test_an_image_that_appears_between_the_readings_is_not_covered(mirrors, cover, monkeypatch):
    mirrors.rows, earn = [row("r.io/app:v1")], mirrors._earn
    monkeypatch.setattr(
        mirrors, "_earn", lambda *args: mirrors.rows.append(row("r.io/late:v1")) or earn(*args)
    )

    result = cover(pod("api", "r.io/app:v1", "right"), pod("late", "r.io/late:v1", "right"))

    assert (result.code, "1 of 2 pods" in result.stdout) == (1, True)


def test_a_member_that_an_older_mirror_misses_may_be_behind_a_firewall(mirrors, cover):
    mirrors.catalog = {"members": 2, "missing": {"n2": ""}, "truncated": False}
    mirrors.rows = [row("r.io/app:v1", "")]

    result = cover(pod("api", "r.io/app:v1"))

    assert (result.code, "the peer port fails on n2" in result.stdout) == (1, True)


@pytest.mark.parametrize("change", ["", "template", "pod"])
@pytest.mark.parametrize("kind", ["cronjob", "daemonset", "deployment", "statefulset"])
def test_only_a_pod_of_the_current_template_shows_its_images(cluster, mirrors, cover, kind, change):
    image, revision = ("r.io/app:v2", "2") if change == "template" else ("auto", "1")
    gateway = owner("gateway", image, status={"updateRevision": revision})
    gateway["metadata"]["annotations"] = {"deprecated.daemonset.template.generation": revision}
    cluster.set(**{f"{kind}s": [gateway]})
    if between := {"cronjob": "jobs", "deployment": "replicasets"}.get(kind):
        cluster.set(**{between: [owner("first", "auto", owners=[{"controller": True, "uid": "gateway"}])]})
    mirrors.rows, live = [row("r.io/app:v1", "")], pod("live", "r.io/app:v1")
    live["metadata"] |= {
        "ownerReferences": [{"uid": "first" if between else "gateway"}],
        "labels": {"pod-template-generation": "1", "controller-revision-hash": "1"},
        "managedFields": [{"fieldsV1": {"f:spec": {"f:containers": {}}}}] * (2 if change == "pod" else 1),
    }

    images = json.loads(cover(live, flags=["--json"]).stdout)["images"]

    assert [one["is_covered"] for one in images if f"{kind}/gateway" in one["templates"]] == [not change]
