"""Programs beside the kubelet get the same results as with no mirror, or the manual lists the difference."""

from functools import partial

import pytest

from e2e.clients.programs import CERTS, DOCKER_CERTS, Ctr, Docker, Nerdctl, succeeds
from e2e.clients.site_node import FORMS, OFFLINE, SITE
from lab.kubelet import pull
from lab.platforms import DEPLOY
from lab.process import CommandError, wait_until
from lab.registry import HOST, PASSWORD, USER

pytestmark = pytest.mark.matrix
NODES = 1
IS_STOCK = True
SINCE = "2.4.3"

CLIENTS = {
    "nerdctl 2.2": partial(Nerdctl, version="2.2.2"),
    "nerdctl 2.4": partial(Nerdctl, version="2.4.2"),
    "ctr": Ctr,
    "Docker": Docker,
}
MANUAL = " ".join((DEPLOY.parent / "docs/tasks/other-clients.md").read_text().split())


def source_of(place, client, name):
    """Pull an image, and return the servers that have sent its blobs, or None if the pull fails."""
    servers = {"registry": place.lab.registry, "site": place.site}
    for server in servers.values():
        server.forget()
    if not succeeds(client.pull, name):
        return None

    def senders():
        return [
            key
            for key, server in servers.items()
            if any(one.is_blob and one.status == 200 for one in server.requests())
        ]

    wait_until(senders, what="the access log")
    return senders()


def results_of(place, client, host):
    registry = place.lab.registry
    new_image = partial(place.new_image, host=host)
    client.log_out()
    name = new_image(registry, place.site)
    results = {
        "pull": source_of(place, client, name),
        "pull of what the site lacks": source_of(place, client, new_image(registry)),
        "pull of a typo": source_of(place, client, new_image()),
        "private pull without a login": source_of(place, client, new_image(registry, repository="team/app")),
    }
    if host == HOST:
        results["wrong login"] = succeeds(client.log_in, USER, "wrong")
        results["pull with it"] = source_of(place, client, new_image(registry, repository="team/app"))
        results["login"] = succeeds(client.log_in, USER, PASSWORD)
        if not results["login"]:
            client.keep_login(USER, PASSWORD)
        results["private pull"] = source_of(place, client, new_image(registry, repository="team/app"))
        results["push"] = succeeds(client.push, name, new_image(repository="team/pushed"))
    return results


def listed_differences(client_name, form, stage, before, results):
    """Return the results that the manual says differ, each with the manual's words."""
    listed = {}
    is_nerdctl = client_name.startswith("nerdctl")
    if is_nerdctl and stage == "running" and "login" in before:
        listed |= dict.fromkeys(["wrong login", "login"], (True, "`nerdctl login` accepts any password"))
    if is_nerdctl and stage == "stopped" and before.get("login") is False and results["login"]:
        listed["login"] = True, "a correct login can succeed where nerdctl 2.2 alone would fail"
    if client_name == "nerdctl 2.2" and form == "site as server":
        words = "nerdctl falls back to the registry itself"
        listed |= dict.fromkeys(["pull of what the site lacks", "private pull"], (["registry"], words))
    return listed


@pytest.mark.parametrize("form", [*FORMS, *OFFLINE])
@pytest.mark.parametrize("client_name", CLIENTS)
def test_results_are_those_of_a_node_without_the_mirror(site_node, client_name, form):
    story = FORMS.get(form)
    place = site_node(trusts_registry=story is None or story.trust == "public")
    client = CLIENTS[client_name](place.node)
    host = place.write_form(client.hosts_dir, story) if story else HOST
    if story is None:
        place.write(client.hosts_dir, HOST, {"hosts.toml": OFFLINE[form]})
    flags = ["--containerd-namespace=moby"] if client_name == "Docker" else []

    with client.running(place.etc):
        files = place.tree()
        before = results_of(place, client, host)
        place.install(*flags, hosts_dir=client.hosts_dir)
        seen = {"running": results_of(place, client, host)}
        assert place.node.metrics()["spegel_gossip_registry_requests_total"], "the client bypasses the mirror"
        place.node.stop()
        seen["stopped"] = results_of(place, client, host)
        place.uninstall(client.hosts_dir)
        assert results_of(place, client, host) == before
        assert place.tree() == files

    assert before["pull"]
    assert before["pull of a typo"] is None
    for stage, results in seen.items():
        listed = listed_differences(client_name, form, stage, before, results)
        assert results == before | {key: result for key, (result, _) in listed.items()}, stage
        assert [words for _, words in listed.values() if words not in MANUAL] == []


def test_nerdctl_keeps_the_settings_in_dockers_directory(site_node):
    place = site_node(trusts_registry=False)
    client = Nerdctl(place.node, "2.2.2")
    place.write(DOCKER_CERTS, HOST, {"ca.crt": place.registry_ca})
    before = results_of(place, client, HOST)

    place.install()

    assert before["pull"]
    assert results_of(place, client, HOST) == before | {"wrong login": True}  # as the manual lists
    assert not any("nerdctl" in one for one in place.problems())


def test_nerdctl_follows_the_operator_where_config_path_is_a_link(site_node):
    both = f"{CERTS}:{DOCKER_CERTS}"
    place = site_node(config_path=both)
    client, files = Nerdctl(place.node, "2.2.2"), place.tree()
    place.node.cli(
        "hosts",
        "write",
        "--link",
        f"--hosts-dir={both}",
        f"--containerd-address={place.node.containerd.socket}",
    )
    assert place.path(both).is_symlink()
    place.install(hosts_dir=both)

    place.write(CERTS, HOST, {"hosts.toml": OFFLINE["kubespray offline"]})
    wait_until(place.path(f"{CERTS}/{HOST}_443_").exists, what="the alias")

    assert source_of(place, client, place.new_image(place.site)) == ["site"]
    assert pull(place.node, place.new_image(place.lab.registry, host=f"{HOST}:443")).image_id
    place.uninstall(both)
    folder = place.path(f"{CERTS}/{HOST}")
    assert place.tree() == files | {
        folder: None,
        folder / "hosts.toml": OFFLINE["kubespray offline"].encode(),
    }


@pytest.mark.parametrize("policy", ["fallback", "login"])
@pytest.mark.parametrize(
    ("trust", "repository", "alone", "beside_the_mirror"),
    [
        ("public", "team/app", "denied", "denied"),
        ("unknown", "public/app", "unknown authority", "unknown authority"),
        ("ca.crt", "team/app", "denied", "needs a valid pull secret"),
    ],
)
def test_docker_reports_a_missing_login_or_ca(site_node, policy, trust, repository, alone, beside_the_mirror):
    place = site_node(trusts_registry=trust == "public")
    client, name = Docker(place.node), place.new_image(place.lab.registry, repository=repository)
    if trust == "ca.crt":
        place.write(DOCKER_CERTS, HOST, {"ca.crt": place.registry_ca})
    client.log_out()

    with client.running(place.etc):
        with pytest.raises(CommandError, match=alone):
            client.pull(name)
        place.install("--containerd-namespace=moby", f"--resolve-policy=.*={policy}", hosts_dir=DOCKER_CERTS)
        with pytest.raises(CommandError, match=beside_the_mirror):
            client.pull(name)

        if trust != "unknown":
            client.log_in(USER, PASSWORD)
            client.pull(name)


@pytest.mark.parametrize("hosts_dir", [DOCKER_CERTS, f"{CERTS}:{DOCKER_CERTS}"])
def test_doctor_names_the_settings_that_docker_drops_and_its_remedy_works(site_node, hosts_dir):
    place = site_node(trusts_registry=False, config_path=DOCKER_CERTS)
    client, registry = Docker(place.node), place.lab.registry
    flags = ["--containerd-namespace=moby"] if hosts_dir == DOCKER_CERTS else []

    def results():
        insecure = source_of(place, client, place.new_image(registry))
        return insecure, source_of(place, client, place.new_image(place.site, host="docker.io"))

    def warnings():
        return [one for one in place.problems() if "daemon.json" in one]

    with client.running(
        place.etc, **{"insecure-registries": [HOST], "registry-mirrors": [f"https://{SITE}"]}
    ):
        assert results() == (["registry"], ["site"])
        place.install(*flags, hosts_dir=hosts_dir)
        assert results() == (None, None)
        wait_until(lambda: len(warnings()) == 2, what="both warnings")

        place.write(DOCKER_CERTS, HOST, {"hosts.toml": f'server = "http://{HOST}"\nskip_verify = true\n'})
        place.write(DOCKER_CERTS, "docker.io", {"hosts.toml": f'[host."https://{SITE}"]\n'})
        for name in (HOST, "docker.io"):
            file = place.path(f"{DOCKER_CERTS}/{name}/hosts.toml")
            wait_until(lambda file=file: "127.0.0.1" in file.read_text(), what="the mirror's entry")

        assert results() == (["registry"], ["site"])
        assert succeeds(client.log_in, USER, PASSWORD)
        wait_until(lambda: not warnings(), what="the warnings to end")
