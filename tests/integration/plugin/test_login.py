"""The user's credential plugin and kuberc."""

import json
import sys

import pytest

from fakes.kube_objects import mirror_pod, workload

ASKS = """
import json, os, sys
with open(sys.argv[1], "a") as log:
    print(os.environ.get("KUBERNETES_EXEC_INFO"), file=log)
if sys.stdin.isatty():
    print("Token: ", end="", file=sys.stderr, flush=True)
    token = sys.stdin.readline().strip()
else:
    token = os.environ.get("TOKEN") or sys.exit("error: no browser")
print(json.dumps({"status": {"token": token, "expirationTimestamp": os.environ.get("EXPIRY")}}))
"""


@pytest.fixture
def use_login(cluster):
    """Returns a function that gives the user a credential plugin, and returns the log of its runs."""

    def use(environment=None, **plugin):
        log = cluster.directory / "logins"
        variables = [{"name": name, "value": value} for name, value in (environment or {}).items()]
        default = {"command": sys.executable, "args": ["-ISc", ASKS, str(log)], "env": variables}
        cluster.set(user={"exec": default | plugin}, pods=[mirror_pod("n1"), workload("app:v1")])
        cluster.replace_command("print('{}')")
        return log

    return use


def test_a_command_logs_in_once_at_the_users_terminal(cluster, laptop, use_login):
    log = use_login(interactiveMode="Always", provideClusterInfo=True)

    with laptop.start("why", "api", "-n", "shop", terminals=("stdout", "stderr")) as job:
        job.wait_for("Token: ")
        job.type_line("valid")
        result = job.wait()

    assert (result.code, result.screen.splitlines()[:2]) == (0, ["Token: valid", "pod shop/api on node n1"])
    assert json.loads(log.read_text())["spec"] == {
        "interactive": True,
        "cluster": {"server": "https://prod.test:6443"},
    }
    assert not list(cluster.directory.glob("kubectl-spegel-gossip-*"))


def test_an_expired_credential_is_renewed(laptop, use_login):
    log = use_login({"TOKEN": "valid", "EXPIRY": "2020-01-01T00:00:00Z"})

    assert laptop.run("members").code == 0
    assert len(log.read_text().splitlines()) > 1


def test_a_relative_command_starts_at_the_kubeconfig(cluster, laptop, use_login):
    use_login({"TOKEN": "valid"}, command="./python")
    (cluster.directory / "python").symlink_to(sys.executable)

    assert laptop.run("members", f"--kubeconfig={cluster.directory}/config").code == 0


@pytest.mark.parametrize(
    ("plugin", "said"),
    [
        ({}, "error: no browser\n"),
        ({"command": "absent", "installHint": "get it from IT"}, "get it from IT"),
        ({"interactiveMode": "Always"}, "needs a terminal"),
    ],
)
def test_a_failed_login_says_why(laptop, use_login, plugin, said):
    use_login(**plugin)

    result = laptop.run("members")

    assert result.code == 1
    assert said in result.stderr
    assert "context prod has no valid credentials" in result.stderr


def test_a_context_without_credentials_does_not_wait_at_a_hidden_prompt(cluster, laptop):
    cluster.set(user={})

    assert "has no valid credentials" in laptop.run("members", terminals=["stderr"]).screen


def test_the_defaults_in_a_kuberc_do_not_apply(cluster, laptop):
    cluster.set(kuberc={"get": {"field-selector": "metadata.name=other"}})

    assert laptop.run("version").code == 0


def test_a_kuberc_still_forbids_a_credential_plugin(cluster, laptop, use_login):
    log = use_login({"TOKEN": "valid"})
    cluster.set(kuberc={"credentialPluginPolicy": "DenyAll"})
    (cluster.directory / ".kube").mkdir()
    (cluster.directory / ".kube/kuberc").write_text("credentialPluginPolicy: DenyAll\n")

    assert 'plugin "login" not allowed' in laptop.run("members").stderr
    assert not log.exists()
