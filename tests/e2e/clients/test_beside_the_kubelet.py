"""The quick cases of nerdctl and ctr on a Kubernetes node. test_neighbours.py has all forms and clients."""

import time
from functools import partial

import pytest

from e2e.clients.programs import CERTS, DOCKER_CERTS, KUBESPRAYS_NERDCTL, Ctr, Nerdctl, succeeds
from e2e.clients.site_node import OFFLINE, SITE
from kube.documents import code_block
from lab.built import previous_mirror, previous_release
from lab.kubelet import back_off, pull
from lab.node import PROGRAM
from lab.process import run, wait_until
from lab.registry import HOST, PASSWORD, USER
from spegel_gossip.ledger.pulls import STALL_TIMEOUT

NODES = 1
IS_STOCK = True
SINCE = "2.4.4"


def test_nerdctl_keeps_the_sites_mirror_and_a_pod_that_spells_out_the_port_keeps_the_registry(site_node):
    place = site_node()
    # With a setting, the mirror cannot redirect to the server, which would hide a fault.
    place.write(CERTS, HOST, {"hosts.toml": f"{OFFLINE['site as server']}skip_verify = false\n"})
    files = place.tree()
    place.install()

    Nerdctl(place.node, KUBESPRAYS_NERDCTL).pull(place.new_image(place.site))
    outcome = pull(place.node, place.new_image(place.lab.registry, host=f"{HOST}:443"))

    assert outcome.image_id, outcome.error
    assert place.problems() == []
    place.uninstall()
    assert place.tree() == files


@pytest.mark.matrix
def test_nerdctl_keeps_docker_hubs_hosts_in_dockers_directory(site_node):
    place = site_node()
    client = Nerdctl(place.node, KUBESPRAYS_NERDCTL)
    place.write(DOCKER_CERTS, "docker.io", {"hosts.toml": OFFLINE["site as server"]})
    place.install()

    client.pull(place.new_image(place.site, host="docker.io"))
    assert not succeeds(client.pull, place.new_image(place.lab.registry, host="docker.io"))
    assert ["could then get other images" in one for one in place.problems() if "_default" in one] == [True]


@pytest.mark.matrix
def test_a_default_folder_that_the_mirror_withholds_does_not_fail_the_test_pulls(site_node):
    place = site_node()
    place.write(CERTS, "other.lab", {"hosts.toml": '[host."http://127.0.0.1:1"]\n'})
    place.install()

    findings = place.node.cli_json("doctor", "--pull")["findings"]

    assert [one["summary"] for one in findings if one["level"] == "fail"] == []
    assert ["plain HTTP" in one["summary"] for one in findings if one["check"] == "hosts-written"] == [True]


@pytest.mark.matrix
@pytest.mark.parametrize("own_password", [None, "weak", PASSWORD])
def test_nerdctls_pull_opens_a_private_image_to_pods_only_if_containerds_login_gets_it(
    site_node, monkeypatch, lab, own_password
):
    if own_password:
        table = f'[plugins."io.containerd.cri.v1.images".registry.configs."{HOST}".auth]'
        login = f'{table}\nusername = "{USER}"\npassword = "{own_password}"\n'
        monkeypatch.setattr(lab.nodes[0].containerd, "more_config", login)
    place = site_node()
    place.install("--resolve-policy=.*=login")
    client, name = Nerdctl(place.node), place.new_image(place.lab.registry, repository="team/app")
    client.keep_login(USER, PASSWORD)
    client.pull(name)
    wait_until(lambda: place.node.admin("/explain", image=name).get("stored"), what="the image")
    if is_entitled := own_password == PASSWORD:
        wait_until(lambda: place.node.saved_facts("granted"), what="the grant", logs=[place.node.log])

    place.lab.registry.stop()
    first = pull(place.node, name)
    back_off()

    assert bool(first.image_id or pull(place.node, name).image_id) == is_entitled
    assert bool(place.node.saved_facts("granted")) == is_entitled


@pytest.mark.matrix
@pytest.mark.parametrize("folder", [HOST, f"{HOST}:443"])
def test_settings_in_dockers_directory_leave_an_image_with_the_port_mirrored(site_node, folder):
    place = site_node()
    place.write(DOCKER_CERTS, folder, {"ca.crt": place.registry_ca})
    place.install()
    name = place.new_image(place.lab.registry, host=f"{HOST}:443")

    assert pull(place.node, name).error == ""

    assert place.node.metrics()["spegel_gossip_registry_requests_total"], "containerd bypasses the mirror"
    assert "bypassing" not in place.node.cli("doctor", name)
    assert ["nerdctl ignores" in one for one in place.problems()] == ([] if folder == HOST else [True])


@pytest.mark.matrix
@pytest.mark.parametrize("in_place", ["-i", "-i.bak"])
@pytest.mark.parametrize("is_from_previous_release", [False, True])
def test_nerdctl_follows_the_original_after_sed_has_edited_all_files(
    site_node, in_place, is_from_previous_release
):
    place = site_node()
    client, new_image = Nerdctl(place.node, KUBESPRAYS_NERDCTL), partial(place.new_image, place.site)
    place.write(CERTS, HOST, {"hosts.toml": '[host."https://127.0.0.1:1"]\n'})
    place.install(environment=previous_mirror() if is_from_previous_release else {})
    place.node.kill()

    run("sed", in_place, "s/127.0.0.1:1/127.0.0.1:2/", *map(str, place.path(CERTS).glob("*/hosts.toml")))
    place.install()
    place.write(CERTS, HOST, {"hosts.toml": f'[host."https://{SITE}"]\n'})

    alias = place.path(f"{CERTS}/{HOST}_443_/hosts.toml")
    wait_until(lambda: SITE in alias.read_text(), what="the alias to follow")
    client.pull(new_image())
    place.uninstall()
    assert [path.name for path in place.path(CERTS).iterdir()] == [HOST]
    client.pull(new_image())


@pytest.mark.matrix
def test_the_manuals_command_repairs_a_node_whose_mirror_was_killed_for_good(site_node, tmp_path):
    place = site_node()
    client, name = Nerdctl(place.node, KUBESPRAYS_NERDCTL), place.new_image(place.site)
    place.write(CERTS, HOST, {"hosts.toml": '[host."https://127.0.0.1:1"]\n'})
    place.write(CERTS, "own.lab_443_", {"ca.crt": place.registry_ca})
    place.install()
    place.node.kill()
    place.write(CERTS, HOST, {"hosts.toml": OFFLINE["kubespray offline"]})
    assert not succeeds(client.pull, name)

    command = code_block("docs/tasks/other-clients.md", "spegel-gossip folder")
    place.node.namespace.run("sh", "-c", command.replace("/var/tmp", str(tmp_path)))  # noqa: S108 - replaced

    client.pull(name)
    assert {path.name for path in place.path(CERTS).iterdir()} == {HOST, "own.lab_443_"}


@pytest.mark.matrix
@pytest.mark.parametrize("runs_first", [False, True])
def test_the_previous_release_uninstalls_the_aliases(site_node, runs_first):
    place, previous = site_node(), str(previous_release() / "site")
    place.write(CERTS, HOST, {"ca.crt": place.registry_ca})
    place.write(CERTS, "other.lab", {"hosts.toml": 'skip_verify = true\n[header]\nx = "1"\n[host."a.lab"]\n'})
    place.write(DOCKER_CERTS, "docker.lab", {"ca.crt": place.registry_ca})
    files = place.tree()
    place.install()
    assert len([*place.path(CERTS).glob("*_443_")]) == 3
    place.node.stop()

    if runs_first:
        place.install(environment=previous_mirror())
        place.node.stop()
    place.node.namespace.run(
        "env", f"PYTHONPATH={previous}", str(PROGRAM), "cleanup", "node", *_cleanup(place)
    )

    assert place.tree() == files


def _cleanup(place):
    wanted = ("--state-dir", "--admin-socket", "--containerd-address")
    return [f"--hosts-dir={CERTS}", *(flag for flag in place.node.arguments() if flag.startswith(wanted))]


@pytest.mark.matrix
def test_pulls_into_another_namespace_are_no_failures(site_node):
    place = site_node()
    place.install()
    held, other = (place.new_image(place.lab.registry) for _ in range(2))
    assert pull(place.node, held).image_id

    for name in (other, *[held] * 4):
        Ctr(place.node).pull(name)
    time.sleep(STALL_TIMEOUT + 1)  # noqa: TID251 - an idle pull is reported only after this time

    assert place.problems() == []


@pytest.mark.matrix
@pytest.mark.parametrize("value", ["5", '"5"', '"5 s"', '"1d"', '"5s"', '"1m.5s"', '"0"', '""'])
def test_doctor_names_a_dial_timeout_exactly_if_containerd_ignores_its_file(site_node, value):
    place = site_node()
    place.write(CERTS, HOST, {"hosts.toml": f'[host."https://site.lab"]\ndial_timeout = {value}\n'})
    place.install()

    is_ignored = pull(place.node, place.new_image(place.site)).image_id is None

    named = [one for one in place.problems() if "dial_timeout" in one and f"{HOST}/hosts.toml" in one]
    assert len(named) == is_ignored
