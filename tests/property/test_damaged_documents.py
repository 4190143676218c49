"""Puts each bad value in each place of a valid document. The reader copes, or raises its own error."""

import json
from collections import Counter
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
from hypothesis import example, given, settings
from hypothesis import strategies as st

from fakes.kube_objects import kubelet
from kubectl_spegel_gossip import eviction
from kubectl_spegel_gossip.image_collection import collection_warnings
from spegel_gossip.diagnostics.cluster.reports import NodeTraffic
from spegel_gossip.diagnostics.cluster.traffic import ClusterTraffic, Traffic
from spegel_gossip.interfaces.messages import decode_untrusted, encode
from spegel_gossip.membership.declarations.saved import parse_saved, state_file
from spegel_gossip.membership.declarations.table import PAUSE, DeclarationTable
from spegel_gossip.membership.gossip.joining import MemberCache
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.errors import InvalidReferenceError
from spegel_gossip.oci.reference import normalize_registry
from spegel_gossip.pullpath.containerd_config.files import MAX_IMPORT_LENGTH, read_files
from spegel_gossip.pullpath.hosts.endpoints import read_hosts
from spegel_gossip.routing.lookup.tags import read_saved_tags
from spegel_gossip.stores.containerd.copies.pull_journal import PullJournal
from spegel_gossip.swarm.history import History
from spegel_gossip.swim.address import Address
from spegel_gossip.transfer.saved_history import restore_history
from spegel_gossip.util.textfiles import TextFileError

NUMBERS = [*map(str, (-1, 2**62 - 1, 2**64 - 1, 2**64, 10**400)), "1e308", "-1e308", "1e999"]
STRINGS = ['""', '"\\u0000"', '"nan%"', '"1e999"']
BAD_VALUES = [*NUMBERS, *STRINGS, "null", "true", "[1]", '{"a": 1}', "[" * 20_000 + "]" * 20_000]
HOLE = "the damaged value"


def with_a_hole(value):
    """Yield the value with `HOLE` in each of its places, and in an additional field of each container."""
    yield HOLE
    if isinstance(value, dict):
        for key in [*value, "unknown"]:
            yield from (value | {key: one} for one in with_a_hole(value.get(key)))
    elif isinstance(value, list):
        for index, item in enumerate([*value, None]):
            yield from ([*value[:index], one, *value[index + 1 :]] for one in with_a_hole(item))


def damaged(document):
    # This is not left to Hypothesis, which raises the recursion limit.
    for one in with_a_hole(document):
        yield from (json.dumps(one).replace(f'"{HOLE}"', bad) for bad in BAD_VALUES)


def resume(state_dir):
    table = DeclarationTable()
    if saved := state_file(state_dir).read(parse_saved):
        table.restore(saved.declarations, downtime=-saved.saved_at, node="a", now=0)
    was_paused = table.get(PAUSE, 0)
    table.declare(PAUSE, 0, issuer="a", unix_ms=1, now=0)
    assert table.get(PAUSE, 0) is None
    encode([table.checksum, table.snapshot(0)])
    return was_paused


def report_traffic(state_dir):
    ledger = SimpleNamespace(downloads=SimpleNamespace(totals=Counter(peer=1)))
    copies = Traffic("a", ledger, state_dir, now_ms=1, is_remote=bool, pulls=tuple).copies()
    decode_untrusted(encode(copies), list[NodeTraffic], what="totals")
    return float(ClusterTraffic(copies).totals()[0])


def report_rates(state_dir):
    history, now = History(1), trio.current_time()
    restore_history(history, state_dir, lambda: 1.0)
    encode(history.of("r", now))
    if history.intake:
        json.dumps([float(history.intake.rate), round(1000 * (now - history.intake.measured_at))])
    return history.registries()


STATE_FILES = {
    "rates.json": (
        {"saved_at": 1, "registries": {"r": [[1, 2, 3, 4, 5, 6]]}, "intake": {"rate": 1, "age_ms": 1}},
        report_rates,
    ),
    "declarations.json": (
        {"cluster": "c", "saved_at": 1, "declarations": [[["pause", ""], 5, "b", None, 0]]},
        resume,
    ),
    "traffic.json": ([["a", 1, 2, 3, 4]], report_traffic),
    "members.json": ({"boot": 1, "addresses": [["10.0.0.1", 1]]}, lambda path: MemberCache(path).addresses),
    "prefetch.json": ({"name": "a.b/c:d", "before": {}, "ended_at": 1}, lambda path: PullJournal(path).pull),
    "tags.json": (
        {"observed": [["a.b/c:d", str(Digest.of(b"")), 1]], "purged": [["a.b/c:d", 1]]},
        lambda path: read_saved_tags(path).purged,
    ),
}


@pytest.mark.parametrize("name", STATE_FILES)
async def test_a_damaged_state_file_is_used_or_ignored(name, tmp_path):
    document, use = STATE_FILES[name]
    (tmp_path / name).write_text(json.dumps(document))
    assert use(tmp_path)
    for text in damaged(document):
        (tmp_path / name).unlink()
        (tmp_path / name).write_text(text)
        use(tmp_path)


def test_a_kubelet_with_a_damaged_response_is_judged_or_counted_as_unread():
    responses = kubelet(
        {"imagefs.available": "20Gi"},
        reclaim={"imagefs.available": "1%"},
        imageGCHighThresholdPercent=50,
        imageMaximumGCAge="1h",
    )
    pod = {"containers": [{"name": "mirror", "args": ["run", "--min-copies=2"]}]}
    for text in damaged(responses):
        kubectl = SimpleNamespace(
            environment=dict, raw=lambda path, text=text: json.loads(text)[path.partition("/proxy/")[2]]
        )

        kubelets = eviction.read_kubelets(kubectl, {"a": pod}, {})

        assert len(kubelets.collectors) + len(kubelets.unread) == 1
        assert kubelets.safe_floor <= 100
        list(collection_warnings(kubelets, {"a"}))


def repeated(*parts):
    """Return a strategy for texts that consist of short and very long runs of the parts."""
    runs = st.builds(str.__mul__, st.sampled_from(parts), st.sampled_from([1, 2, 5000]))
    return st.lists(runs, max_size=4).map("".join)


@settings(max_examples=40)
@given(repeated("(", "(?:", ")", "x{", "9", "}", "\\", "\0", "(?a)(?u)"))
@example("x{" + "9" * 20 + "}")
def test_a_rewrite_rule_applies_or_makes_the_name_uncertain(pattern):
    endpoint = RegistryEndpoint("https://cache/v2", rewrites=((pattern, ""),))

    assert endpoint.repository_for("app") in {"app", None}


@settings(max_examples=40)
@given(pattern=repeated("*/", "*", "/", "a/", "./", "\0", "[", "a"))
@example(pattern="//a")
@example(pattern="*/" * (MAX_IMPORT_LENGTH // 2))
def test_an_import_of_containerd_is_read_or_refused(tmp_path_factory, pattern):
    root = tmp_path_factory.mktemp("node")
    (root / "config.toml").write_text(f"imports = [{json.dumps(pattern)}]")

    with suppress(OSError, TextFileError):
        assert read_files(Path("/config.toml"), root, "2.4.4").files[0][1] == {"imports": [pattern]}


@given(
    st.builds(
        str.__add__,
        st.text("01f:", max_size=9).map("[{}]".format) | st.text("09x.-", max_size=9),
        st.sampled_from(["", ":", ":0", ":0080", ":65536"]),
    )
)
@example("[fd00:1]:5000")
def test_a_registry_name_is_refused_or_has_a_url(text):
    with suppress(InvalidReferenceError):
        (endpoint,) = read_hosts([], Address("127.0.0.1", 1), normalize_registry(text)).endpoints

        assert endpoint.url.endswith(f"://{text}/v2")
