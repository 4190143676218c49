"""No block of the manual destroys a file, if root pastes it on the wrong machine, twice or after an error."""

import re
from textwrap import dedent

import pytest

from kube.documents import ROOT, code_block
from lab.rights import needs_namespaces
from lab.terminal import Terminal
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
OTHERS_SUCCEED = "command_not_found_handle() { echo output; }\n"
MKTEMP_FAILS = "export TMPDIR=/missing\n"


@pytest.fixture(scope="module")
def terminal(tmp_path_factory):
    return Terminal(tmp_path_factory.mktemp("root"))


def blocks():
    for page in [ROOT / "README.md", ROOT / "CHANGELOG.md", *sorted(ROOT.glob("docs/**/*.md"))]:
        for language, text in re.findall(r"```(sh|console)\n(.*?)```", page.read_text(), re.DOTALL):
            if language == "sh":
                yield page.name, dedent(text)
            else:
                yield page.name, "\n".join(re.findall(r"^ *\$ (.*)", text, re.MULTILINE))


def own(names):
    return {name: f"the operator's {name}\n" for name in names}


def in_certs(files):
    return {f"{CERTS}/{name}": text for name, text in files.items()}


def certs_of(terminal):
    return {name: text for name, text in terminal.files().items() if name.startswith(f"{CERTS}/")}


def lost_by_pasting(terminal, text):
    """Return the files whose content is gone. A file may be moved, or appended to."""
    before = terminal.files()
    terminal.paste(text)
    after = terminal.files().values()
    return [name for name, content in before.items() if not any(one.startswith(content) for one in after)]


@pytest.mark.parametrize(
    ("setup", "files"),
    [
        pytest.param(OTHERS_SUCCEED, (*OWN_FILES, f"{CERTS}/own.test/hosts.toml"), id="commands succeed"),
        pytest.param(MKTEMP_FAILS, OWN_FILES, id="commands fail"),
    ],
)
def test_no_block_destroys_a_file(terminal, setup, files):
    lost = []
    for page, block in blocks():
        terminal.reset(own(files))
        lost += [(page, name) for name in lost_by_pasting(terminal, setup + block)]
        if terminal.files() != own(files):
            # The operator may have a file of each name that the block has written.
            terminal.write(own([*files, *terminal.files()]))
            lost += [(page, name) for name in lost_by_pasting(terminal, setup + block)]

    assert lost == []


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
def test_spegels_backup_is_restored_beside_the_files_that_were_added_since(terminal, originals, spegels):
    added = {"new.test/hosts.toml": "[host.'https://new.test']\n", "quay.io/ca.crt": "new ca"}
    backup = {f"_backup/{name}": text for name, text in originals.items()}
    terminal.reset(in_certs({"_default/hosts.toml": spegels} | added | backup))
    terminal.path(f"{CERTS}/_backup").mkdir(exist_ok=True)
    mirror = HostsConfig(hosts_dir=ConfigPath((terminal.path(CERTS),)), mirror=Address("127.0.0.1", 29500))
    write_hosts(mirror)

    assert lost_by_pasting(terminal, RESTORE + RESTORE) == []

    remove_hosts(mirror)
    assert certs_of(terminal) == in_certs(originals | added)
    assert not terminal.path(f"{CERTS}/_backup").exists()


def test_a_newer_file_of_the_operator_stays_in_place_of_its_backup(terminal):
    terminal.reset(in_certs({"quay.io/hosts.toml": "# newer", "_backup/quay.io/hosts.toml": "# older"}))

    (listed,) = terminal.paste(RESTORE).splitlines()

    assert terminal.files() == in_certs({"quay.io/hosts.toml": "# newer"}) | {listed: "# older"}


@pytest.mark.parametrize(
    ("page", "containing"),
    [("upgrade.md", "image.digest="), ("upgrade.md", "--reset-values"), ("uninstall.md", "whileInstalled")],
)
@pytest.mark.parametrize("can_read", [True, False])
def test_helm_goes_on_only_with_the_releases_values(terminal, page, containing, can_read):
    terminal.reset({})
    get = "echo 'own: value'" if can_read else "false"
    helm = f'helm() {{ if [ "$1" = get ]; then {get}; else cat >/root/received; fi; }}\n'

    terminal.paste(helm + code_block(f"docs/tasks/{page}", containing))

    assert terminal.files() == ({"/root/received": "own: value\n"} if can_read else {})


@pytest.mark.parametrize(("old_key", "patches"), [("b2xk", 3), ("", 0)])
def test_the_cluster_key_is_replaced_only_if_it_could_be_read(terminal, old_key, patches):
    terminal.reset({})
    kubectl = f'kubectl() {{ if [ "$3" = get ]; then echo {old_key}; else echo "$3"; fi; }}\n'
    steps = code_block("docs/tasks/keys.md", "set_keys()") + code_block("docs/tasks/keys.md", "# 1. Accept")

    assert terminal.paste(kubectl + steps).split().count("patch") == patches


def test_the_secret_for_tls_gets_three_new_files(terminal):
    terminal.reset({})
    output = terminal.paste('kubectl() { echo "$*"; }\n' + code_block("docs/tasks/keys.md", "openssl req"))

    files = re.findall(r"--from-file=(\S+)", output)
    assert [terminal.files()[name].startswith("-----BEGIN") for name in files] == [True] * 3
