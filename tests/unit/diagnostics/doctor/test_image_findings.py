import pytest

from fakes.probes_of_doctor import probed
from spegel_gossip.diagnostics.admin.shapes import (
    DecisionShape,
    ExplainedHolderShape,
    ExplainedPartShape,
    ExplainShape,
)
from spegel_gossip.diagnostics.doctor.image import image_findings
from spegel_gossip.diagnostics.explain import from_registry
from spegel_gossip.endpoint.rules import FilteredError
from spegel_gossip.util.findings import Level


def part(decision: DecisionShape, *holders: ExplainedHolderShape) -> ExplainedPartShape:
    return {
        "role": "layer",
        "digest": "sha256:" + "ab" * 32,
        "size": 1,
        "platform": "",
        "owners": [],
        "holders": list(holders),
        "leases": [],
        "partials": [],
        "waiting": 0,
        "decision": decision,
    }


def holder(name, kind="complete"):
    return {"name": name, "zone": "", "kind": kind, "state": "alive"}


def explained(*decisions: DecisionShape) -> ExplainShape:
    parts = [part(decision, *map(holder, decision["members"])) for decision in decisions]
    return {"image": "nginx", "node": "a", "parts": parts}


def test_an_excluding_filter_is_reported_once_with_its_flag() -> None:
    tag, layer = (
        from_registry(f"--registry-filter {one} excludes this image", FilteredError.remedy) for one in "xy"
    )

    (finding,) = image_findings(explained(tag, layer, layer))

    assert finding.level is Level.WARN
    assert finding.summary == "nginx comes from the registry: --registry-filter x excludes this image"
    assert finding.remedy == FilteredError.remedy


def test_the_summary_lists_the_sources_of_the_blobs() -> None:
    local: DecisionShape = {"source": "local", "members": [], "why": "held here"}
    peer: DecisionShape = {"source": "peer", "members": ["b"], "why": "1 holder"}

    (finding,) = image_findings(explained(local, peer, peer, from_registry("no member holds it")))

    assert finding.level is Level.OK
    assert finding.summary.endswith(
        "a pull gets 1 blob from this node, 2 blobs from b, 1 blob from the registry"
    )


def test_complete_and_unreachable_holders_are_listed() -> None:
    from_b: DecisionShape = {"source": "peer", "members": ["b"], "why": "1 holder"}
    b: ExplainedHolderShape = {"name": "b", "zone": "", "kind": "complete", "state": "alive"}
    c: ExplainedHolderShape = {**b, "name": "c", "trouble": "it takes no connection", "remedy": "open TCP 1"}
    d: ExplainedHolderShape = {**b, "name": "d"}
    shape = explained()
    shape["parts"] = [part(from_b, b, c, d), part(from_b, b, c)]

    served, unreached = image_findings(shape)

    assert served.summary.endswith("a pull gets 2 blobs from b; nodes with a complete copy: b and c")
    assert (unreached.level, unreached.remedy) == (Level.WARN, "open TCP 1")
    assert "c has nginx but is unreachable over TCP" in unreached.summary


def test_an_unknown_tag_goes_to_the_registry() -> None:
    shape = explained()
    shape["tag"] = {
        "name": "docker.io/library/nginx:latest",
        "policy": "cluster",
        "digest": "",
        "observed_at": 0.0,
        "purged_at": 0.0,
        "namings": [],
        "owners": [],
        "holders": [],
        "decision": from_registry("no member has a whole image of it"),
    }

    (finding,) = image_findings(shape)

    assert (finding.level, "goes to the registry" in finding.summary) == (Level.OK, True)


def pulled(**more: object) -> ExplainShape:
    shape = explained({"source": "local", "members": [], "why": "held here"})
    pull = {
        "state": "whole",
        "seconds": 4.0,
        "unpacking": 0.0,
        "age": 9.0,
        "upstream": 0,
        "peers": 8_000_000,
        "senders": ["b"],
    }
    shape["pull"] = pull | more  # type: ignore[typeddict-item]
    return shape


def test_a_finished_pull_lists_bytes_by_source() -> None:
    (finding,) = image_findings(pulled(upstream=2_000_000))

    assert (finding.level, finding.age) == (Level.OK, 9.0)
    assert finding.summary == "nginx is here, pulled in 4.0 s: 2.0 MB from the registry and 8.0 MB from b"


def test_the_slow_source_is_named() -> None:
    (by_peer,) = image_findings(pulled(seconds=40.0))
    (by_registry,) = image_findings(pulled(seconds=40.0, upstream=8_000_000, peers=0, senders=[]))
    (stuck,) = image_findings(pulled(state="arriving", seconds=40.0, peers=0, senders=[]))

    fetched = pulled(seconds=40.0)
    fetched["parts"][0]["leases"] = [{"holder": "b", "offset": 1, "total": 2, "age": 3.0}]
    (by_fetched,) = image_findings(fetched)

    assert by_fetched.summary.startswith("a layer came slowly through b")
    assert {one.level for one in (by_peer, by_registry, stuck)} == {Level.WARN}
    assert by_peer.summary.startswith("b is slow: nginx is here")
    assert by_registry.summary.startswith("the registry is slow: nginx is here")
    assert stuck.summary.startswith("the registry is slow, unless the pull has failed: nginx is not fully")
    assert stuck.image_cause.reason == "the registry is slow"


def test_a_pull_that_stopped_is_not_blamed_on_a_source() -> None:
    (finding,) = image_findings(pulled(state="stopped", seconds=40.0))

    assert finding.level is Level.WARN
    assert finding.summary.startswith("the pull has stalled")


def test_a_registry_error_explains_a_slow_pull() -> None:
    def ask(_method):
        return probed("slow-response")

    slow = pulled(seconds=40.0, upstream=8_000_000, peers=0, senders=[])
    (by_registry,) = image_findings(slow, check_registry=ask)
    (by_peer,) = image_findings(pulled(seconds=40.0), check_registry=ask)

    assert by_registry.image_cause.code == "slow-response"
    assert by_peer.image_cause.code == "slow-peers"


def test_the_registry_is_not_blamed_if_a_holder_is_unreachable() -> None:
    c: ExplainedHolderShape = {"name": "c", "zone": "", "kind": "complete", "state": "alive"}
    slow = pulled(seconds=40.0, upstream=8_000_000, peers=0, senders=[])
    slow["parts"][0]["holders"] = [{**c, "trouble": "it takes no connection", "remedy": "open TCP 1"}]

    # The node's own check gave the remedy, but did not say that this image is affected.
    last_pull, cause = image_findings(slow, {"open TCP 1"})

    assert (last_pull.level, cause.remedy) == (Level.OK, "open TCP 1")


def test_slow_unpacking_is_not_blamed_on_a_source() -> None:
    (finding,) = image_findings(pulled(seconds=30.0, peers=900_000_000, unpacking=20.0))
    (brief,) = image_findings(pulled(unpacking=2.0))

    assert finding.summary.startswith("unpacking is slow")
    assert "this node's disk" in finding.remedy
    assert (brief.level, "unpacked 2.0 s later" in brief.summary) == (Level.OK, True)


@pytest.mark.parametrize(
    ("version", "discards", "advised"),
    [
        ("1.6.20~ds1", False, {"unpigz"}),
        ("v2.1.4-k3s1", False, {"igzip"}),
        ("2.4.3", False, {"igzip", "max_concurrent_unpacks"}),
        ("2.4.3", True, {"igzip", "max_concurrent_unpacks", "discard_unpacked_layers"}),
    ],
)
def test_the_remedy_for_slow_unpacking_fits_the_node(version, discards, advised) -> None:
    (finding,) = image_findings(
        {**pulled(unpacking=20.0), "containerd": version, "discards_layers": discards}
    )

    words = ("unpigz", "igzip", "max_concurrent_unpacks", "discard_unpacked_layers")
    assert {word for word in words if word in finding.remedy} == advised


def test_concurrent_receivers_are_listed() -> None:
    shape = pulled(seconds=40.0)
    shape["parts"][0]["partials"] = [
        {"name": name, "zone": "", "state": "alive", "offset": 1, "total": 2, "reads_from": "b"}
        for name in ("a", "c", "d")
    ]

    (finding,) = image_findings(shape)

    assert "path to b, which c and d may be sharing" in finding.remedy


def test_a_pull_that_fails_immediately_is_not_reported_as_ok() -> None:
    (finding,) = image_findings(pulled(state="stopped", seconds=1.0, peers=0, senders=[]))

    assert finding.level is Level.WARN


@pytest.mark.parametrize(
    ("offered", "is_told"), [(["linux/arm64", "linux/s390x"], True), (["linux/386"], False)]
)
def test_a_platform_mismatch_is_reported(offered: list[str], is_told: bool) -> None:
    shape = explained(*(from_registry("nobody has it") for _ in offered))
    for entry, platform in zip(shape["parts"], offered, strict=True):
        entry["platform"] = platform

    found = [one.summary for one in image_findings(shape, machine="x86_64")]

    told = "nginx is built for linux/arm64 and linux/s390x, but this node's platform is linux/amd64"
    assert (found == [told]) is is_told


@pytest.mark.parametrize("upstream", [0, 30_000_000], ids=["only from the peer", "mostly from the registry"])
def test_a_slow_download_that_a_peer_passed_on_names_the_peer_and_no_registry(upstream):
    shape = pulled(seconds=40.0, registry_bound=True, upstream=upstream, slowest_senders=["b"])

    (finding,) = image_findings(shape, check_registry=lambda _method: probed("served"))

    assert (
        finding.image_cause.reason
        == "a layer came slowly through b, which may still have been downloading it"
    )
    assert finding.image_cause.code == "slow-peers"
    assert "path to b, and run `doctor nginx` there" in finding.remedy


def test_the_source_of_the_slowest_layer_is_named_even_if_it_sent_fewer_bytes():
    (by_registry,) = image_findings(pulled(seconds=40.0, upstream=2_000_000, slowest_senders=[]))
    (by_peer,) = image_findings(
        pulled(seconds=40.0, upstream=30_000_000, senders=["b", "c"], slowest_senders=["c"])
    )

    assert by_registry.image_cause.reason == "the registry is slow"
    assert by_peer.image_cause.reason == "c is slow"


def test_a_node_problem_is_not_repeated_for_the_image() -> None:
    shape = explained(from_registry("b has it but is unreachable over TCP", "open TCP 1"))

    assert list(image_findings(shape, {"open TCP 1"})) == []


@pytest.mark.parametrize(
    ("source", "method", "code", "level"),
    [
        ("peer", "HEAD", "served", Level.OK),
        ("peer", "HEAD", "not-found", Level.WARN),
        ("upstream", "GET", "denied", Level.OK),
        ("upstream", "GET", "unreachable", Level.WARN),
    ],
)
def test_the_registry_is_checked_for_what_the_next_pull_needs_from_it(source, method, code, level):
    shape = explained({"source": source, "members": ["b"], "why": ""})
    shape["resolution"] = from_registry("it is up")
    reports = {method: probed(code)}

    (finding,) = image_findings(shape, check_registry=reports.pop)

    assert (finding.level, reports) == (level, {})


@pytest.mark.parametrize(
    ("source", "role", "holders"),
    [
        pytest.param("peer", "layer", [], id="the lease holder has no data"),
        pytest.param("peer", "layer", [holder("c", "partial")], id="the only copy is partial"),
        pytest.param("wait", "layer", [], id="the pull would wait for another download"),
        pytest.param("peer", "blob", [holder("c")], id="the listed holder did not send the manifest"),
    ],
)
def test_a_rate_limit_is_reported_unless_the_cluster_has_the_complete_image(source, role, holders):
    shape = explained({"source": source, "members": ["c"], "why": ""})
    shape["parts"][0].update(role=role, holders=holders)
    shape["resolution"] = from_registry("it is up")
    reports = {
        "HEAD": probed("served"),
        "GET": probed("rate-limit"),
    }

    (finding,) = image_findings(shape, check_registry=reports.pop)

    assert (finding.level, finding.image_cause.code) == (Level.WARN, "rate-limit")


@pytest.mark.parametrize(
    ("code", "has_cover", "holders", "is_offered"),
    [
        ("not-found", True, ["b"], True),
        ("node-blocked", True, ["b"], True),
        ("not-found", False, ["b"], False),
        ("not-found", True, [], False),
        ("unreachable", True, ["b"], False),
    ],
)
def test_a_refused_image_that_the_cluster_holds_gets_a_declaration_for_its_repository(
    code, has_cover, holders, is_offered
) -> None:
    shape = explained({"source": "peer", "members": holders, "why": ""})
    shape["resolution"] = {"source": "upstream", "members": [], "why": "", "outage_cover": has_cover}

    (finding,) = image_findings(shape, check_registry=lambda _: probed(code))

    assert ("`spegel-gossip outage start docker.io/library/nginx --for 1h`" in finding.remedy) == is_offered


@pytest.mark.parametrize(("code", "level"), [("policy", Level.WARN), ("denied", Level.OK)])
def test_a_warm_image_that_the_registry_blocks_is_reported(code, level):
    shape = explained() | {"warm": "ready", "resolution": from_registry("it is up")}

    (finding,) = image_findings(shape, check_registry=lambda _method: probed(code))

    assert (finding.level, "is warm" in finding.summary) == (level, True)


def test_the_bytes_of_the_manifests_are_not_listed_beside_those_from_peers():
    shape = pulled(upstream=423)
    shape["parts"][0].update(role="manifest", size=423)

    (finding,) = image_findings(shape)

    assert finding.summary.endswith(": 8.0 MB from b")


@pytest.mark.parametrize("code", ["not-found", "denied"])
def test_a_lost_image_is_only_a_condition_because_a_probe_has_no_login(code):
    shape = explained({"source": "peer", "members": ["b"], "why": ""}) | {"unfinished": 5}
    shape["resolution"] = from_registry("it is up") | {"outage_cover": True, "inputs": {"image": "pulled"}}

    (finding,) = image_findings(shape, check_registry=lambda _: probed(code))

    assert "without a login" in finding.summary
    assert "if a pod that may read the image gets `not found`, the registry has lost" in finding.remedy
    assert "only if the registry is at fault, to use the cluster's copy" in finding.remedy


def test_a_silent_pull_is_called_neither_failed_nor_running():
    (finding,) = image_findings(pulled(state="unpacking", silent=True, seconds=1.0, unpacking=90.0))

    assert "unless the pull has ended" in finding.summary
    assert "90 s later containerd shows neither progress nor an error" in finding.summary
