"""Other programs change the mode or the owner of a hosts.toml that has the key, or copy that file."""

import http.client
import itertools
import os
import shutil
import ssl
import stat
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from kubelab.programs import program
from lab import images
from lab.kubelet import outcome_of, pull, pulling, remove
from lab.line_edits import edit
from lab.node import MIRROR_PORT, metrics_in
from lab.process import wait_until
from lab.registry import HOST
from spegel_gossip.pullpath.hosts.document import certificate_in
from spegel_gossip.pullpath.hosts.exposure import MAX_EXPOSURES
from spegel_gossip.swarm.slots import DEFAULT_SLOTS

NODES = 2
IS_STOCK = True

SECRET = ("lab", "the-pods-own-password")
ORIGINAL = f'server = "https://{HOST}"\n[host]\n'
WITHOUT_CAPABILITIES = ("setpriv", "--inh-caps=-all", "--bounding-set=-all", "--")
_seeds = itertools.count(18_700)


@pytest.fixture
def file(lab):
    """The registry's hosts.toml on node b."""
    lab.registry.start(is_private=True)
    lab.registry.tokens.login = SECRET
    for node in lab.nodes:
        for folder in node.hosts.iterdir():
            shutil.rmtree(folder)
    (file := lab.nodes[1].hosts / HOST / "hosts.toml").parent.mkdir()
    file.write_text(ORIGINAL)
    file.chmod(0o644)
    yield file
    lab.nodes[1].wrapper = ()


def mode_of(file):
    return stat.S_IMODE(file.stat().st_mode)


def held_by_a(lab, team="team", layer_sizes=(100_000,)):
    image = images.image(seed := next(_seeds), layer_sizes)
    name = lab.registry.push(image, f"{team}/app{seed}", "v1")
    assert pull(lab.nodes[0], name, SECRET).error == ""
    lab.nodes[1].wait_holders(name, "a")
    return name, image


def is_shared(lab, team="team"):
    name, image = held_by_a(lab, team)
    lab.registry.forget()
    assert pull(lab.nodes[1], name, SECRET).error == ""
    return lab.registry.blob_bytes(image) == 0


def connect(node, key_file):
    context = ssl.create_default_context(cafile=key_file)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.load_cert_chain(key_file)
    connection = http.client.HTTPConnection("127.0.0.1", MIRROR_PORT)
    link = node.namespace.connect("127.0.0.1", MIRROR_PORT, timeout=30)
    connection.sock = context.wrap_socket(link, server_hostname="127.0.0.1")
    return closing(connection)


def gets_layer(connection, name, image):
    repository = name.removeprefix(f"{HOST}/").removesuffix(":v1")
    path = f"/v2/{repository}/blobs/{image.blobs[1].digest}?ns={HOST}"
    connection.request("GET", path, headers={"Cookie": "spegel-gossip=1"})
    response = connection.getresponse()
    return len(response.read()) == image.blobs[1].size and response.status == 200


def expose(file, command='chmod 644 "$1"'):
    """Make the file readable, and wait until its key has left it."""
    before = certificate_in(file.read_bytes())
    edit(command, file)
    wait_until(lambda: certificate_in(file.read_bytes()) != before, what="the key to leave the file")


@pytest.mark.parametrize(
    ("header", "changed"),
    [
        ('Authorization = "Basic b2xk"', 'Authorization = "Basic bmV3"'),
        pytest.param("", 'X-JFrog-Art-Api = "new"', marks=pytest.mark.matrix),
    ],
    ids=["a new password", "a new header"],
)
def test_a_file_that_got_a_secret_stays_private_when_the_mirror_stops(lab, file, header, changed):
    node, line = lab.nodes[1], "header = {{{}}}\n"
    file.write_text(original := f'{ORIGINAL}[host."https://{HOST}"]\n{line.format(header)}')
    (untouched := node.hosts / "other.lab/hosts.toml").parent.mkdir()
    shutil.copy(file, untouched)
    lab.start_nodes("--remove-hosts-on-exit", nodes=[node])

    file.chmod(0o600)
    file.write_text(file.read_text().replace(line.format(header), line.format(changed)))
    node.stop()

    assert (mode_of(file), changed in file.read_text()) == (0o600, True)
    assert (mode_of(untouched), untouched.read_text()) == (0o644, original)


def test_a_key_in_another_users_readable_file_stops_working_and_doctor_names_the_owner(lab, file):
    node = lab.nodes[1]
    node.wrapper = WITHOUT_CAPABILITIES
    lab.start_nodes()
    private, another = held_by_a(lab), held_by_a(lab)

    with connect(node, file) as opened_before:
        assert gets_layer(opened_before, *private)
        os.chown(file, 1000, -1)
        file.chmod(0o644)
        wait_until(lambda: f"{file} belongs to uid 1000" in str(node.admin("/findings")), what="the owner")
        assert not gets_layer(opened_before, *another)

    with connect(node, file) as stale, connect(node, node.hosts / "_default/hosts.toml") as current:
        assert (gets_layer(stale, *private), gets_layer(current, *private)) == (False, True)
    assert (is_shared(lab, "public"), is_shared(lab)) == (True, False)

    os.chown(file, 0, -1)
    wait_until(lambda: mode_of(file) == 0o600, what="the repair")
    assert is_shared(lab)


def test_each_exposed_key_is_replaced_and_no_pull_fails_in_an_outage(lab, file, tmp_path):
    node, done = lab.nodes[1], threading.Event()
    lab.start_nodes()
    private, (public, _) = held_by_a(lab), held_by_a(lab, "public")
    node.wait_covered(public)

    def errors():
        found = []
        while not (found and done.is_set()):
            found.append(pull(node, public).error)
            remove(node, public)
        return found

    shutil.copy(file, exposed := tmp_path / "exposed")
    expose(file, 'umask 022; grep -v unwanted "$1" >"$1.new"; mv "$1.new" "$1"')
    with connect(node, exposed) as stale, connect(node, file) as current:
        assert (gets_layer(stale, *private), gets_layer(current, *private)) == (False, True)
    assert is_shared(lab)

    lab.registry.stop()
    assert pull(node, public).error == ""
    with ThreadPoolExecutor() as threads:
        puller = threads.submit(errors)
        try:
            for _ in range(MAX_EXPOSURES - 1):
                expose(file)
        finally:
            done.set()
    assert set(puller.result()) == {""}

    wait_until(lambda: f"exposing the entry's key in {file}" in node.doctor()[1], what="the warning")
    assert ("PRIVATE KEY" in file.read_text(), mode_of(file)) == (False, 0o644)
    assert pull(node, public).error == ""


def test_a_running_private_pull_outlasts_its_key_in_an_outage(lab, file, tmp_path):
    holder, node = lab.nodes
    lab.start_nodes("--resolve-policy=.=login")
    # Go keeps only two idle connections, so a third waiting layer may need a new one.
    name, image = held_by_a(lab, layer_sizes=[2_000_000] * (DEFAULT_SLOTS + 2))
    node.wait_covered(name)
    lab.registry.stop()
    shutil.copy(file, exposed := tmp_path / "exposed")
    holder.namespace.limit_bandwidth(4)

    with pulling(node, name, SECRET) as running:
        wait_until(
            lambda: len([*node.containerd.content.glob("ingest/*")]) >= DEFAULT_SLOTS, what="three layers"
        )
        sent = holder.namespace.bytes_sent()
        wait_until(lambda: holder.namespace.bytes_sent() > sent + 500_000, what="their first bytes")
        expose(file)
        with connect(node, exposed) as stale:
            assert not gets_layer(stale, name, image)
        assert not running.done()
        holder.namespace.lift_bandwidth_limit()

        assert outcome_of(running).error == ""


@pytest.mark.matrix
def test_a_folder_that_cannot_be_written_is_tried_ever_more_rarely(lab, file):
    node = lab.nodes[1]
    file.parent.chmod(0o555)
    lab.start_nodes()

    def failures():
        return metrics_in(node.namespace)["spegel_gossip_hosts_failures_total"]

    wait_until(lambda: failures() >= 5, what="five attempts")
    before = failures()
    time.sleep(4)  # noqa: TID251 - the pause between attempts is the subject
    assert failures() <= before + 1

    file.parent.chmod(0o755)
    wait_until(lambda: mode_of(file) == 0o600, what="the entry")
    assert is_shared(lab)


@pytest.mark.matrix
@pytest.mark.parametrize("is_running", [True, False], ids=["running", "killed"])
def test_pulls_work_if_spegel_starts_again_after_the_uninstall(lab, file, is_running):
    node = lab.nodes[1]

    def start_spegel():
        node.namespace.run(
            *(str(program("spegel")), "configuration", "--prepend-existing"),
            *(
                "--containerd-registry-config-path",
                str(node.hosts),
                "--mirror-targets",
                "http://127.0.0.1:30020",
            ),
        )

    lab.start_nodes()
    if not is_running:
        node.kill()
    start_spegel()
    if is_running:
        wait_until(lambda: mode_of(node.hosts / "_default/hosts.toml") == 0o600, what="the repair")
        assert is_shared(lab)
        node.stop()

    node.cli("hosts", "remove", f"--hosts-dir={node.hosts}")
    name = lab.registry.push(images.image(next(_seeds), [100_000]), "public/after", "v1")
    assert pull(node, name).error == ""
    start_spegel()

    assert pull(node, name).error == ""
    assert [one for one in node.hosts.rglob("hosts.toml") if "21500" in one.read_text()] == []
    assert (node.hosts / "_backup" / HOST / "hosts.toml").read_text() == ORIGINAL
