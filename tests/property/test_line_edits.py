"""A script's edit works as with no mirror, and no damage keeps the entry in a file."""

import random
import re
import tomllib
from itertools import batched

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from lab.line_edits import EDITS, EDITS_THAT_NEED_A_REPAIR, edit
from spegel_gossip.net.self_signed import SelfSigned
from spegel_gossip.pullpath.hosts.document import (
    WantedMirror,
    add_mirror,
    as_created_folder,
    certificate_in,
    distrust_mirror,
    is_created_by_mirror,
    remove_mirror,
)
from spegel_gossip.pullpath.hosts.modes import mode_note

MIRROR = "http://127.0.0.1:21500"
# Unlike the mirror's own key, an Ed25519 key gives the same certificate in every run.
SIGNER = Ed25519PrivateKey.from_private_bytes(bytes(32))
CLIENT, SERVER = SelfSigned(SIGNER, "client"), SelfSigned(SIGNER, "mirror", addresses=["127.0.0.1"])
KEY = SelfSigned(ec.derive_private_key(1, ec.SECP256R1()), "client").key
PEM = CLIENT.certificate + KEY + SERVER.certificate

CACHE = '[host."https://cache.test/v2"]\n  capabilities = ["pull", "resolve"]\n'
FILES = [
    f'server = "https://r.test"\n\n{CACHE}',
    f'# skip_verify = true\n{CACHE}  ca = "a.crt"\n[host."http://b:5000"]\n  capabilities = ["pull"]\n',
    f'server = "https://other.test"\n[host]\n{CACHE}  [host."https://cache.test/v2".header]\n    x = "1"\n',
    'server = "https://r.test"\n',
    "skip_verify = true\n",
]

FOLLOWING_SETTING = re.compile(r"<<< spegel-gossip\s*(?:#.*\s*)*+[a-z]")


def added(text, certificate=PEM, **wishes):
    wanted = WantedMirror(
        mirror=MIRROR, certificate=certificate, folder="r.test", mode_note=mode_note(), **wishes
    )
    return add_mirror(text.encode(), wanted, {}, is_new_folder=False).decode()


def removed(text):
    return remove_mirror(text.encode(), MIRROR)[0].decode()


def settings(text):
    """Return the operator's settings and the order of the hosts, or None if the text is no TOML."""
    try:
        document = tomllib.loads(text)
    except tomllib.TOMLDecodeError:
        return None
    hosts = [host for host in document.pop("host", {}).items() if "127.0.0.1:21500" not in host[0]]
    return {"server": ""} | document, hosts


def assert_as_with_no_mirror(alone, beside, *, needs_repair=False):
    if (expected := settings(alone)) is None:
        assert "127.0.0.1" not in removed(beside)
        return
    assert settings(beside) is not None, beside
    # A top-level setting that has come to follow the entry is in the entry's table until a mirror moves it.
    if not (needs_repair or FOLLOWING_SETTING.search(beside)):
        assert settings(beside) == expected, beside
        if 'CA="hosts.toml"' in beside.replace(" ", "") and "#CA" not in beside:
            # Removing duplicate lines costs the second certificate. containerd then skips the mirror.
            is_deduplicated = beside.count("BEGIN CERTIFICATE") == beside.count("END CERTIFICATE") == 1
            expected_pem = CLIENT.certificate + KEY if is_deduplicated else PEM
            assert certificate_in(beside.encode()).startswith(expected_pem)
    assert settings(removed(beside)) == expected, beside
    assert not re.search("127.0.0.1|spegel|PEM|---", removed(beside))
    repaired = added(beside)
    assert (settings(repaired), certificate_in(repaired.encode())) == (expected, PEM)
    assert next(iter(tomllib.loads(repaired)["host"])) == "127.0.0.1:21500"


@pytest.mark.parametrize("command", [*EDITS, *EDITS_THAT_NEED_A_REPAIR])
def test_a_script_has_the_same_result_as_with_no_mirror(command, tmp_path):
    texts = [one for text in FILES for one in (text, added(text))]
    files = [tmp_path / str(number) for number in range(len(texts))]
    for file, text in zip(files, texts, strict=True):
        file.write_text(text)

    edit(command, *files)

    for alone, beside in batched((file.read_bytes().decode() for file in files), 2, strict=True):
        assert_as_with_no_mirror(alone, beside, needs_repair=command in EDITS_THAT_NEED_A_REPAIR)


@pytest.mark.parametrize("certificate", ["", PEM], ids=["in clear", "with TLS"])
def test_no_markers_hash_matches_a_pattern_for_the_key_ca(certificate):
    for port in range(21500, 21700):
        wanted = WantedMirror(
            mirror=f"http://127.0.0.1:{port}", certificate=certificate, mode_note=mode_note()
        )
        content = add_mirror(b"skip_verify = true\n", wanted, {}, is_new_folder=False)
        alias = as_created_folder(f'server = "https://r.test:{port}"\n')

        assert b"ca" not in content + distrust_mirror(content) + alias
        for written in (content, distrust_mirror(content)):
            assert remove_mirror(written, wanted.mirror)[0] == b"skip_verify = true\n"
        assert is_created_by_mirror(alias)


WORDS = ["ca", "capabilities", "pull", "resolve", "https", r"\[host", "v2", "test", "skip_verify", "^server"]
WORDS += ["cert", "key", "client", "header", "5000", "cache", "^ +[a-z]", "^$", "false", "true"]
LINES = [
    'ca = "b.crt"',
    "skip_verify = false",
    'capabilities = ["pull"]',
    "# note",
    "",
    '[host."https://new"]',
]


def draw_edit(rng, matches):
    line = rng.choice(LINES)
    change = rng.choice(
        [
            lambda _one: "",
            lambda one: f"{one}{line}\n",
            lambda one: f"{line}\n{one}",
            lambda _one: f"{line}\n",
            lambda one: f"# {one}",
            lambda one: f"  {one}",
            lambda one: one.replace("\n", "\r\n"),
            lambda one: one.replace("\n", " # checked\n"),
            lambda one: one * 2,
        ]
    )
    return lambda text: "".join(
        change(one) if matches(one) else one for one in text.splitlines(keepends=True)
    )


@pytest.mark.parametrize("seed", range(4))
def test_an_edit_of_the_lines_with_a_word_has_the_same_result_as_with_no_mirror(seed):
    rng = random.Random(seed)
    for _ in range(100):
        alone = rng.choice(FILES)
        beside = added(alone, rng.choice([PEM, ""]), has_dial_timeout=rng.random() < 0.3)
        for _ in range(rng.randint(1, 3)):
            change = draw_edit(rng, re.compile(rng.choice(WORDS)).search)
            alone, beside = change(alone), change(beside)
        assert_as_with_no_mirror(alone, beside)


_BEGIN = "# >>> spegel-gossip table 0123456789ab: `spegel-gossip hosts remove` takes these lines out again\n"
_HEAD = '  override_path = false\n  header = {Cookie = "spegel-gossip=1"}\n'
EARLIER_ENTRIES = [
    '[host."http://127.0.0.1:29500"]\n  capabilities = ["pull", "resolve"]\n  dial_timeout = "200ms"\n',
    f'[host."http://127.0.0.1:29500"]\n  capabilities = ["pull", "resolve"]\n{_HEAD}',
    f"[host.\"https://127.0.0.1:29500\"]\n  capabilities = [\"pull\", '''\nresolve''']\n{_HEAD}"
    f"  ca = \"hosts.toml\"\n  spegel_gossip_certificate = '''\n{SERVER.certificate}'''\n",
]
ORDINARY = ['capabilities = ["pull", "resolve"]', 'dial_timeout = "200ms"', "override_path = false"]
BEFORE, AFTER = 'server = "https://r.test"\n', CACHE
WRITTEN = [
    *(added(BEFORE + AFTER, certificate) for certificate in (PEM, "")),
    *(f"{BEFORE}{_BEGIN}{entry}# <<< spegel-gossip\n{AFTER}" for entry in EARLIER_ENTRIES),
]


@pytest.mark.parametrize("written", WRITTEN, ids=["TLS", "in clear", "0.2", "0.19 in clear", "0.19"])
def test_an_entry_is_removed_whatever_has_happened_to_its_lines(written):
    rng = random.Random(len(written) // 100)
    own = written.removeprefix(BEFORE).removesuffix(AFTER).splitlines(keepends=True)
    for _ in range(300):
        victims = rng.sample(own, rng.choice([1, 1, 2, 3]))
        # Only a marker tells an earlier entry in clear, at an earlier port, from the operator's own.
        if "29500" in written and any("spegel-gossip" in one and one[0] == "#" for one in victims):
            victims = victims[:1] if "CERT" in written else []
        damaged = BEFORE + draw_edit(rng, victims.__contains__)("".join(own)) + AFTER

        rest = removed(damaged)

        left = [line.strip() for line in rest.removeprefix(BEFORE).removesuffix(AFTER).splitlines()]
        assert (rest[: len(BEFORE)], rest[-len(AFTER) :]) == (BEFORE, AFTER), damaged
        # Below an inserted host, an earlier entry's ordinary settings may be that host's.
        is_theirs = "29500" in written and "https://new" in rest
        allowed = [*LINES, *(ORDINARY if is_theirs else [])]
        assert [line for line in left if line not in allowed and line[0] != "#"] == [], damaged


@pytest.mark.parametrize(
    "command", ["sed -i '/capabilities/d' \"$1\"", 'sed -i \'/\\[host/a ca = "site.pem"\' "$1"']
)
def test_a_file_that_0_19s_entry_has_made_invalid_is_repaired(command, tmp_path):
    alone, beside = tmp_path / "alone", tmp_path / "beside"
    alone.write_text(BEFORE + AFTER)
    beside.write_text(WRITTEN[-1])
    for file in (alone, beside):
        edit(command, file)

    assert settings(beside.read_text()) is None
    assert removed(beside.read_text()) == alone.read_text()
    assert added(beside.read_text()) == added(alone.read_text())


def test_the_entry_is_removed_from_a_file_that_is_no_longer_utf_8():
    content = added(FILES[0]).encode().replace(b"\n", b"\r\n") + b"# K\xf6ln\n"

    assert remove_mirror(content, MIRROR)[0] == FILES[0].encode().replace(b"\n", b"\r\n") + b"# K\xf6ln\n"
