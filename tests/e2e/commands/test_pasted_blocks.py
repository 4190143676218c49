"""The manual's blocks in bash and zsh: also on the wrong machine, twice, or after an error."""

import base64
import json
import re

import pytest

from kube.documents import code_block
from lab.manual import command_blocks
from lab.process import run
from lab.rights import needs_namespaces
from lab.terminal import SHELLS, Terminal
from spegel_gossip.pullpath.hosts.files import HostsConfig, remove_hosts, write_hosts
from spegel_gossip.pullpath.hosts.values import ConfigPath
from spegel_gossip.swim.address import Address

pytestmark = needs_namespaces("--net", "--pid", "--fork")

CERTS = "/etc/containerd/certs.d"
RESTORE = code_block("docs/install/from-spegel.md", "_backup")
SPEGELS = "[host.'http://10.0.0.7:5000']\ncapabilities = ['pull', 'resolve']\ndial_timeout = '200ms'\n"
OLDER_SPEGELS = "[host.'http://10.0.0.7:30020']\ncapabilities = ['pull', 'resolve']\n"
OWN_FILES = (
    "/root/.ssh/authorized_keys",
    "/root/spegel-gossip-1.tar",
    "/etc/sysctl.d/10-own.conf",
    "/var/lib/spegel-gossip/own.key",
)

# The root lacks every program that reaches a cluster or changes the kernel.
OTHERS_SUCCEED = r"""
record() { call=$(printf '<%s>' "$@"); printf '%s\n' "$call" >>/dev/calls; echo output; }
command_not_found_handle() { record "$@"; }
command_not_found_handler() { record "$@"; }
for name in bench demo image install install-unit make simulate test; do
  eval "scripts/$name() { record $name \"\$@\"; }"
done
"""
ALIASES = "alias k=kubectl h=helm g=git cp='cp -i' mv='mv -i' rm='rm -i' grep='grep --color=auto'\n"
NEW_NAME_OR_KEY = re.compile(r"tmp\.\w+|[\w+/]{43}=")
MKTEMP_FAILS = "export TMPDIR=/missing\n"


@pytest.fixture(scope="module")
def terminal(tmp_path_factory):
    return Terminal(tmp_path_factory.mktemp("root"))


@pytest.fixture(params=SHELLS)
def shell(request):
    return request.param


def own(names):
    return {name: f"the operator's {name}\n" for name in names}


def in_certs(files):
    return {f"{CERTS}/{name}": text for name, text in files.items()}


def certs_of(terminal):
    return {name: text for name, text in terminal.files().items() if name.startswith(f"{CERTS}/")}


def lost_by_pasting(terminal, text, shell):
    """Return the files whose content is gone. A file may be moved, or appended to."""
    before = terminal.files()
    terminal.paste(text, shell)
    after = terminal.files().values()
    return [name for name, content in before.items() if not any(one.startswith(content) for one in after)]


@pytest.mark.parametrize(
    ("setup", "files"),
    [
        pytest.param(OTHERS_SUCCEED, (*OWN_FILES, f"{CERTS}/own.test/hosts.toml"), id="commands succeed"),
        pytest.param(MKTEMP_FAILS, OWN_FILES, id="commands fail"),
    ],
)
def test_no_block_destroys_a_file(terminal, shell, setup, files):
    lost = []
    for page, _, block in command_blocks():
        terminal.reset(own(files))
        lost += [(page, name) for name in lost_by_pasting(terminal, setup + block, shell)]
        if terminal.files() != own(files):
            # The operator may have a file of each name that the block has written.
            terminal.write(own([*files, *terminal.files()]))
            lost += [(page, name) for name in lost_by_pasting(terminal, setup + block, shell)]

    assert lost == []


def calls_of(terminal, text, shell):
    """Return each missing program that the text runs, with its arguments."""
    terminal.reset(own([*OWN_FILES, "/root/dist/spegel-gossip-1.tar"]) | {"/dev/calls": ""})
    terminal.paste(OTHERS_SUCCEED + text, shell)
    return sorted(NEW_NAME_OR_KEY.sub("RANDOM", terminal.path("/dev/calls").read_text()).splitlines())


def test_zsh_is_as_at_a_prompt(terminal):
    assert calls_of(terminal, "helm # note\nhelm a[0]", "zsh") == ["<helm><#><note>"]


def test_each_block_runs_the_same_commands_in_zsh_with_aliases_as_in_bash(terminal):
    in_bash = {block.place: calls_of(terminal, block.text, "bash") for block in command_blocks()}
    in_zsh = {block.place: calls_of(terminal, ALIASES + block.text, "zsh") for block in command_blocks()}

    assert in_zsh == in_bash


@pytest.mark.parametrize("spegels", [SPEGELS, OLDER_SPEGELS], ids=["with a timeout", "on the default port"])
@pytest.mark.parametrize(
    "originals",
    [
        pytest.param({}, id="empty backup"),
        pytest.param(
            {
                "_default/hosts.toml": '[host."https://cache.test"]\n',
                "quay.io/hosts.toml": 'server = "https://quay.test"\n',
                "registry.test:5000/my ca.crt": "ca",
                ".notes": "notes",
            },
            id="full backup",
        ),
    ],
)
def test_spegels_backup_is_restored_beside_the_files_that_were_added_since(
    terminal, shell, originals, spegels
):
    added = {"new.test/hosts.toml": "[host.'https://new.test']\n", "quay.io/ca.crt": "new ca"}
    backup = {f"_backup/{name}": text for name, text in originals.items()}
    terminal.reset(in_certs({"_default/hosts.toml": spegels} | added | backup))
    terminal.path(f"{CERTS}/_backup").mkdir(exist_ok=True)
    mirror = HostsConfig(hosts_dir=ConfigPath((terminal.path(CERTS),)), mirror=Address("127.0.0.1", 21500))
    write_hosts(mirror)

    assert lost_by_pasting(terminal, ALIASES + RESTORE + RESTORE, shell) == []

    remove_hosts(mirror)
    assert certs_of(terminal) == in_certs(originals | added)
    assert not terminal.path(f"{CERTS}/_backup").exists()


def test_a_newer_file_of_the_operator_stays_in_place_of_its_backup(terminal, shell):
    terminal.reset(in_certs({"quay.io/hosts.toml": "# newer", "_backup/quay.io/hosts.toml": "# older"}))

    (listed,) = terminal.paste(RESTORE, shell).splitlines()

    assert terminal.files() == in_certs({"quay.io/hosts.toml": "# newer"}) | {listed: "# older"}


@pytest.mark.parametrize(
    ("page", "containing"),
    [("upgrade.md", "image.digest="), ("upgrade.md", "--reset-values"), ("uninstall.md", "whileInstalled")],
)
@pytest.mark.parametrize("can_read", [True, False])
def test_helm_goes_on_only_with_the_releases_values(terminal, shell, page, containing, can_read):
    terminal.reset({})
    get = "echo 'own: value'" if can_read else "false"
    helm = f'helm() {{ if [ "$1" = get ]; then {get}; else cat >/root/received; fi; }}\n'

    terminal.paste(helm + code_block(f"docs/tasks/{page}", containing), shell)

    assert terminal.files() == ({"/root/received": "own: value\n"} if can_read else {})


def secrets_of_a_key_change(terminal, shell, key):
    """Return the keys that each step writes to the Secret."""
    terminal.reset({})
    kubectl = f'kubectl() {{ if [ "$3" = exec ]; then echo {key}; else cat; echo; fi; }}\n'
    steps = "".join(block.text for block in command_blocks() if "set_keys" in block.text)
    secrets = terminal.paste(kubectl + ALIASES + steps, shell).split()
    return [base64.b64decode(json.loads(one)["data"]["key"]).splitlines() for one in secrets]


def test_the_cluster_key_is_replaced_in_three_steps(terminal, shell):
    first, second, (new,) = secrets_of_a_key_change(terminal, shell, "old")

    assert (first, second) == ([b"old", new], [new, b"old"])
    assert len(base64.b64decode(new)) == 32


def test_a_cluster_key_that_cannot_be_read_is_not_replaced(terminal, shell):
    assert secrets_of_a_key_change(terminal, shell, "") == []


def test_the_secret_for_tls_gets_a_certificate_for_both_ends(terminal, shell):
    terminal.reset({})
    recipe = code_block("docs/tasks/keys.md", "openssl req")
    output = terminal.paste('kubectl() { echo "$*"; }\n' + recipe, shell)

    ca, certificate, key = (str(terminal.path(name)) for name in re.findall(r"--from-file=(\S+)", output))
    for purpose in ("sslserver", "sslclient"):
        run("openssl", "verify", "-x509_strict", "-purpose", purpose, "-CAfile", ca, certificate)
    public_key = run("openssl", "pkey", "-pubout", "-in", key)
    assert run("openssl", "x509", "-noout", "-pubkey", "-in", certificate) == public_key


def test_ports_are_reserved_in_the_last_file_and_no_other_file_is_applied(terminal, shell):
    terminal.reset(own(["/etc/sysctl.d/99-sysctl.conf", "/etc/sysctl.d/k8s.conf"]))
    sysctl = 'sysctl() { if [ "$1" = -n ]; then echo 30000-32767; else echo "$*"; fi; }\n'

    applied = terminal.paste(sysctl + code_block("docs/tasks/network.md", "sysctl"), shell)

    last, text = max(terminal.files().items())
    assert applied == f"-p {last}\n"
    assert text.strip() == "net.ipv4.ip_local_reserved_ports = 30000-32767,21500-21504"
