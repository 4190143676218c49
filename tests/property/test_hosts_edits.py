"""Whatever an operator inserts into a hosts.toml, and wherever, the mirror's next edit keeps it."""

import tomllib

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from spegel_gossip.pullpath.hosts.document import WantedMirror, add_mirror, remove_mirror
from spegel_gossip.pullpath.hosts.entry import in_clear

MIRROR = "http://127.0.0.1:21500"
SETTINGS = ['server = "https://a"', "# [comment", "", 'client = [\n["a", "b"]\n]', "x = '''\n[host.x]\n'''"]
TABLES = ['[host."https://b"]', "  [ host . 'http://[::1]:5' ] # ]\n  ca = '#'", "[header]", "# last"]
FILES = st.builds(
    lambda keys, tables, end, newline: ("\n".join(keys + tables) + end).replace("\n", newline).encode(),
    st.lists(st.sampled_from(SETTINGS), unique=True),
    st.lists(st.sampled_from(TABLES), unique=True),
    st.sampled_from(["", "\n"]),
    st.sampled_from(["\n", "\r\n"]),
)


def add(content, certificate=""):
    return add_mirror(content, WantedMirror(mirror=MIRROR, certificate=certificate), {}, is_new_folder=False)


def hosts(content):
    return list(tomllib.loads(content.decode()).get("host", {}))


@settings(max_examples=40)
@given(FILES, st.sampled_from([b'[host."http://10.0.0.1:5000"]\n', b"[host.new]\r\n"]), st.booleans())
def test_a_host_that_is_inserted_at_any_line_survives_both_edits(original, inserted, has_tls):
    added = add(original, "PEM\n" * has_tls)
    assert remove_mirror(added, MIRROR)[0] == original
    lines = added.splitlines(keepends=True)
    for position in range(len(lines) + 1):
        changed = b"".join([*lines[:position], inserted, *lines[position:]])
        try:
            theirs = [host for host in hosts(changed) if in_clear(host) != MIRROR]
        except tomllib.TOMLDecodeError:
            continue

        if hosts(inserted)[0] not in theirs:
            continue  # A host inside a string is none to TOML.

        assert hosts(remove_mirror(changed, MIRROR)[0]) == theirs
        assert hosts(add(changed)) == [MIRROR, *theirs]


@pytest.mark.parametrize(
    "content",
    [
        b"a = [\n" + b"[]\n,\n" * 20_000 + b"]\n",
        b"a = '''\n" + b"[a]\n" * 60_000 + b"'''\n",
        b"# >>> spegel-gossip table 000000000000:\n" * 20_000,
    ],
    ids=["arrays", "a string", "markers"],
)
def test_a_contrived_file_is_edited_in_linear_time(content):
    """In quadratic time, these would take minutes or hours."""
    assert add(content).count(MIRROR.encode()) == 1
