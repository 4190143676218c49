"""`prefetch --secret` reads the Secret on the laptop, and sends only matching logins, on standard input."""

import base64
import json

import pytest

ECHO = "import json, sys; print(json.dumps([sys.argv[1:], json.load(sys.stdin)]))"


@pytest.fixture(autouse=True)
def regcred(cluster):
    auths = {host: {"username": "ada", "password": f"for {host}"} for host in ("r.io", "q.io")}
    data = {".dockerconfigjson": base64.b64encode(json.dumps({"auths": auths}).encode()).decode()}
    metadata = {"name": "regcred", "namespace": "team"}
    cluster.set(secrets=[{"metadata": metadata, "type": "kubernetes.io/dockerconfigjson", "data": data}])


def test_the_login_is_in_no_argument(cluster, plugin):
    cluster.replace_command(ECHO)

    result = plugin.run("prefetch", "r.io/app:v2", "--secret", "team/regcred", "--nodes=2", "--force")

    assert json.loads(result.stdout) == [
        ["prefetch", "--nodes=2", "--stdin-secret=team/regcred", "--force", "--", "r.io/app:v2"],
        [{"username": "ada", "password": "for r.io"}],
    ]


def test_a_secret_without_a_namespace_is_in_that_of_the_context(cluster, plugin):
    cluster.replace_command(ECHO)
    cluster.set(context={"namespace": "team"})

    result = plugin.run("prefetch", "r.io/app:v2", "--secret=regcred", "-n", "spegel-gossip")

    assert json.loads(result.stdout)[1] == [{"username": "ada", "password": "for r.io"}]


@pytest.mark.parametrize(
    ("name", "rights", "code", "said"),
    [
        ("team/none", None, 1, "the Secret team/none does not exist"),
        (
            "team/regcred",
            [],
            1,
            "cannot read the Secret team/regcred: you may not get secrets in namespace team",
        ),
        ("regcred", None, 1, "the Secret default/regcred does not exist"),
        ("/regcred", None, 2, "NAMESPACE/NAME"),
    ],
)
def test_an_unreadable_secret_fails_before_any_node_is_asked(cluster, plugin, name, rights, code, said):
    cluster.set(rights=rights)

    result = plugin.run("prefetch", "r.io/app:v2", f"--secret={name}")

    assert (result.code, result.stderr.count("\n"), said in result.stderr) == (code, 1, True), result.stderr
    assert not (cluster.directory / "session.pid").exists()


def test_a_node_that_serves_a_layout_says_where_its_login_belongs(plugin):
    result = plugin.run("prefetch", "r.io/app:v2", "--secret=team/regcred")

    assert (result.code, "Docker config" in result.stderr) == (1, True), result.stderr
    assert "could not pull r.io/app:v2 with the Secret team/regcred" in result.stderr
