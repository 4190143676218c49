"""Programs beside the kubelet get the same results as with no mirror, or the manual lists the difference."""

import shutil
from contextlib import closing
from functools import partial

import pytest

from e2e.clients.programs import (
    CERTS,
    DOCKER_CERTS,
    KUBESPRAYS_NERDCTL,
    NEWEST_NERDCTL,
    Ctr,
    Docker,
    Nerdctl,
    succeeds,
)
from e2e.clients.site_node import FORMS, OFFLINE, SITE
from lab.front import Front
from lab.kubelet import pull
from lab.platforms import DEPLOY
from lab.process import CommandError, wait_until
from lab.registry import HOST, PASSWORD, USER

pytestmark = pytest.mark.matrix
NODES = 1
IS_STOCK = True
SINCE = "2.4.4"

BOTH_DIRECTORIES = f"{CERTS}:{DOCKER_CERTS}"
CLIENTS = {
    "nerdctl 2.2": partial(Nerdctl, version=KUBESPRAYS_NERDCTL),
    "nerdctl 2.4": Nerdctl,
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


def listed_differences(client_name, form, before, results):
    """Return the results that the manual says differ, each with the manual's words."""
    listed = {}
    is_nerdctl = client_name.startswith("nerdctl")
    if is_nerdctl and before.get("login") is False and results["login"]:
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
        listed = listed_differences(client_name, form, before, results)
        assert results == before | {key: result for key, (result, _) in listed.items()}, stage
        assert [words for _, words in listed.values() if words not in MANUAL] == []


def test_nerdctl_keeps_the_settings_in_dockers_directory(site_node):
    place = site_node(trusts_registry=False)
    client = Nerdctl(place.node, KUBESPRAYS_NERDCTL)
    place.write(DOCKER_CERTS, HOST, {"ca.crt": place.registry_ca})
    before = results_of(place, client, HOST)

    place.install()

    assert before["pull"]
    assert results_of(place, client, HOST) == before
    assert not any("nerdctl" in one for one in place.problems())


def test_nerdctl_follows_the_operator_where_config_path_is_a_link(site_node):
    both = BOTH_DIRECTORIES
    place = site_node(config_path=both)
    client, files = Nerdctl(place.node, KUBESPRAYS_NERDCTL), place.tree()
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
        ("public", "team/app", "denied", "needs a valid pull secret"),
        ("unknown", "public/app", "unknown authority", "needs a valid pull secret"),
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


def test_doctor_names_the_settings_that_docker_drops_and_its_remedy_works(site_node):
    place = site_node(trusts_registry=False, config_path=DOCKER_CERTS)
    client, registry = Docker(place.node), place.lab.registry

    def results():
        insecure = source_of(place, client, place.new_image(registry))
        return insecure, source_of(place, client, place.new_image(place.site, host="docker.io"))

    def warnings():
        return [one for one in place.problems() if "daemon.json" in one]

    with client.running(
        place.etc, **{"insecure-registries": [HOST], "registry-mirrors": [f"https://{SITE}"]}
    ):
        assert results() == (["registry"], ["site"])
        place.install("--containerd-namespace=moby", hosts_dir=DOCKER_CERTS)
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


@pytest.fixture
def plain_host(lab):
    """An HTTP server that asks every client for its password."""
    with closing(Front(lab.registry)) as front:
        front.rule = lambda _request: (401, {"WWW-Authenticate": 'Basic realm="plain"'})
        yield front


def passwords_at(front):
    return [one.headers["Authorization"] for one in front.requests if one.headers["Authorization"]]


def test_docker_is_not_sent_to_a_server_that_only_the_kubelets_directory_names(site_node, plain_host):
    place = site_node(config_path=BOTH_DIRECTORIES)
    client, name = Docker(place.node), place.new_image(place.lab.registry, repository="team/app")
    place.write(CERTS, HOST, {"hosts.toml": f'server = "{plain_host.url}"\n'})
    (place.path(DOCKER_CERTS) / "_default").mkdir()
    place.node.cli("hosts", "write", f"--hosts-dir={DOCKER_CERTS}")
    place.install()

    with client.running(place.etc):
        client.log_in(USER, PASSWORD)
        client.pull(name)

    assert place.node.metrics()["spegel_gossip_registry_requests_total"], "Docker bypasses the mirror"
    assert [one for one in plain_host.requests if "docker/" in one.headers["User-Agent"]] == []


def test_nerdctl_uses_the_cache_and_the_ca_in_dockers_directory(site_node):
    place = site_node(trusts_registry=False)
    client, registry = Nerdctl(place.node, KUBESPRAYS_NERDCTL), place.lab.registry
    settings = f'ca = "ca.crt"\n[host."https://{SITE}"]\n'
    place.write(DOCKER_CERTS, HOST, {"ca.crt": place.registry_ca, "hosts.toml": settings})
    place.install()

    assert source_of(place, client, place.new_image(registry, place.site)) == ["site"]
    assert source_of(place, client, place.new_image(registry)) == ["registry"]
    with pytest.raises(CommandError) as typo:
        client.pull(place.new_image())
    assert "certificate" not in str(typo.value)


def test_dockers_wrong_password_is_refused_as_often_as_with_no_mirror(site_node, monkeypatch):
    place = site_node()
    client, registry, logins = Docker(place.node), place.lab.registry, []
    client.keep_login(USER, "wrong")
    name = place.new_image(registry, repository="team/app")
    monkeypatch.setattr(registry.tokens, "rule", lambda _repository, has_login: logins.append(has_login))

    def refusals():
        logins.clear()
        assert not succeeds(client.pull, name)
        return sum(logins)

    with client.running(place.etc):
        alone = refusals()
        place.install("--containerd-namespace=moby", hosts_dir=DOCKER_CERTS)
        assert refusals() == alone > 0
    client.log_out()


@pytest.mark.parametrize("version", [KUBESPRAYS_NERDCTL, NEWEST_NERDCTL])
def test_nerdctl_cannot_log_in_at_a_registry_that_does_not_exist(site_node, version):
    place = site_node()
    place.install()

    assert not succeeds(Nerdctl(place.node, version).run, "login", "-u", USER, "-p", PASSWORD, "localhost:1")


def test_the_secret_of_a_pod_that_spells_out_the_port_reaches_no_plain_http_host(site_node, plain_host):
    place = site_node()
    place.write(CERTS, HOST, {"hosts.toml": f'[host."{plain_host.url}"]\n'})
    place.install()
    name = place.new_image(place.lab.registry, repository="team/app", host=f"{HOST}:443")

    assert pull(place.node, name, (USER, PASSWORD)).error == ""

    assert passwords_at(plain_host) == []
    assert ["plain HTTP" in one for one in place.problems() if "_default" in one] == [True]
    Nerdctl(place.node, KUBESPRAYS_NERDCTL).pull(place.new_image(place.lab.registry))
    assert [one for one in plain_host.requests if "+unknown" in one.headers["User-Agent"]]


@pytest.mark.parametrize("as_flags", [False, True], ids=["daemon.json", "flags"])
def test_beside_the_kubelet_docker_keeps_its_registry_settings(lab, site_node, monkeypatch, as_flags):
    # On this path, containerd reads both directories.
    local_pulls = '[plugins."io.containerd.cri.v1.images"]\nuse_local_image_pull = true\n'
    monkeypatch.setattr(lab.nodes[0].containerd, "more_config", local_pulls)
    place = site_node(trusts_registry=False, config_path=BOTH_DIRECTORIES)
    client, registry = Docker(place.node), place.lab.registry
    place.write(DOCKER_CERTS, "other.lab:5000", {"ca.crt": place.registry_ca})
    dockers_files = sorted(place.path(DOCKER_CERTS).rglob("*"))

    def results():
        insecure = source_of(place, client, place.new_image(registry))
        return insecure, source_of(place, client, place.new_image(place.site, host="docker.io"))

    def warnings():
        return [one for one in place.problems() if "Docker would ignore" in one]

    settings = {"insecure-registries": [HOST], "registry-mirrors": [f"https://{SITE}"]}
    flags = [f"--insecure-registry={HOST}", f"--registry-mirror=https://{SITE}"]
    with client.running(place.etc, *flags) if as_flags else client.running(place.etc, **settings):
        place.install(hosts_dir=BOTH_DIRECTORIES)
        assert results() == (["registry"], ["site"])
        assert len(warnings()) == 1

        shutil.copytree(place.path(DOCKER_CERTS), place.path(CERTS), dirs_exist_ok=True)
        wait_until(place.path(f"{CERTS}/_default").exists, what="the mirror's entry")

        assert results() == (["registry"], ["site"])
        wait_until(lambda: not warnings(), what="the warning to end")
    assert sorted(place.path(DOCKER_CERTS).rglob("*")) == dockers_files
