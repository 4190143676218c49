"""Derives the output of `doctor IMAGE` from the node's `explain` response, without I/O."""

import re
from collections import Counter
from collections.abc import Callable, Container, Iterator
from dataclasses import replace
from itertools import islice
from typing import Final

from spegel_gossip.diagnostics.admin.shapes import (
    DecisionShape,
    ExplainedHolderShape,
    ExplainedPartShape,
    ExplainShape,
    PullShape,
)
from spegel_gossip.diagnostics.doctor.causes import image_cause, rule_of
from spegel_gossip.errors import ConfigError
from spegel_gossip.oci.outage_scope import how_to_declare
from spegel_gossip.oci.platforms import parse_platform, platform_of_machine, runs
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes.remedies import BEHIND_LOGIN, READ_POD_ERROR
from spegel_gossip.util.findings import Check, Finding, ImageCause, format_count, format_names

MB: Final = 1_000_000

SLOW_SECONDS: Final = 10.0
SLOW_RATE: Final = 2 * MB
"""Bytes per second below which a pull is reported as slow, if it also took at least `SLOW_SECONDS`."""

WITH_IGZIP: Final = (2, 0)
WITH_CONCURRENT_UNPACKS: Final = (2, 2)

_IF_PROHIBITED: Final = "if the pull fails with 412, the registry's policy blocks the image"
_NOT_FOUND: Final = frozenset({"not-found", "not-found-or-no-route"})

type CheckRegistry = Callable[[str], ImageCause | None]
"""Tests the registry for a pull that gets its layers from peers (`HEAD`), or from the registry (`GET`).

It returns None for a bare digest, which names no registry.
"""


def missing_bytes(explained: ExplainShape) -> int:
    """Return the number of bytes that a pull of the image would download."""
    if explained.get("stored"):
        return 0
    return sum(part["size"] for part in explained["parts"] if part["decision"]["source"] != "local")


def summarize(explained: ExplainShape) -> str:
    """Return one sentence on where a pull would get the image."""
    parts, name = explained["parts"], resolution_of(explained)
    if not parts:
        return "a pull goes to the registry" + (f": {name['why']}" if name else "")
    if parts[0]["role"] == "blob" and parts[0]["decision"]["source"] == "upstream":
        return f"a pull goes to the registry: {parts[0]['decision']['why']}"
    counts = Counter(map(_source, parts))
    if counts["local"] == len(parts):
        plan = f"all {len(parts)} blobs are on this node" if parts[1:] else "the blob is on this node"
    elif explained.get("stored"):
        plan = f"the image is on this node, which can serve {counts['local']} of its {len(parts)} blobs"
    else:
        sources = {
            "local": "this node",
            "peer": _senders(parts, "peer"),
            "wait": "a peer that is still downloading",
            "relayed": f"the registry via {_senders(parts, 'relayed') or 'a peer'}",
            "upstream": "the registry",
        }
        plan = "a pull gets " + ", ".join(
            f"{format_count(count, 'blob')} from {source}"
            for kind, source in sources.items()
            if (count := counts[kind])
        )
    if name is None:
        return plan
    if name["source"] == "upstream":
        return f"{plan}; the registry resolves the image name"
    return f"{plan}; the cluster resolves the image name ({name['why']})"


def _source(part: ExplainedPartShape) -> str:
    """Return the decision's source, or `relayed` if no node has the whole blob that a peer would send.

    That peer's pull may already have failed, since the cluster takes seconds to notice a failure.
    """
    source = part["decision"]["source"]
    has_complete_copy = any(holder["kind"] == "complete" for holder in part["holders"])
    return "relayed" if source in {"peer", "wait"} and not has_complete_copy else source


def _senders(parts: list[ExplainedPartShape], source: str) -> str:
    names = (name for part in parts if _source(part) == source for name in part["decision"]["members"][:1])
    return format_names(list(dict.fromkeys(names)))


def image_findings(
    explained: ExplainShape,
    known_remedies: Container[str] = (),
    *,
    machine: str = "",
    check_registry: CheckRegistry = lambda _method: None,
) -> Iterator[Finding]:
    """Yield why the image bypasses the mirror, how its last pull went, or what its next pull would do.

    `known_remedies` are not repeated. `machine` is the output of `uname -m`. `check_registry` is called only
    if a result depends on it.
    """
    image = explained["image"]
    if (mismatch := _platform_mismatch(explained, machine)) is not None:
        yield mismatch
        return
    is_downloading = "pull" in explained and explained["pull"]["state"] != "whole"
    if "unfinished" in explained and not is_downloading:
        yield from _unfinished_pull(explained, check_registry("GET"))
        return
    causes: dict[str, str] = {}
    for decision in [resolution_of(explained), *(part["decision"] for part in explained["parts"])]:
        if decision and decision.get("remedy"):
            causes.setdefault(decision["remedy"], decision["why"])
    for remedy, why in causes.items():
        if remedy not in known_remedies:
            yield warning(image_cause("bypass", image=image, why=why, remedy=remedy))
    if explained.get("warm") == "used":
        yield Check.IMAGE.ok(
            f"{image} is here; its pull was fast because this node had unpacked it in advance"
        )
    elif explained.get("warm") == "ready":
        yield _warm_pull(explained, check_registry)
    elif "pull" in explained:
        yield _last_pull(explained, explained["pull"], check_registry)
    elif not causes:
        yield _next_pull(explained, check_registry)
    if "artifact_type" in explained:
        yield Check.IMAGE.ok(
            f"{image} is an artifact of the type {explained['artifact_type']}, and not a container image"
        )
    if "not_warmed" in explained:
        yield Check.IMAGE.ok(f"{image} is not warmed here: {explained['not_warmed']}")
    for holder in _complete_holders(explained):
        if "trouble" in holder:
            trouble = {"trouble": holder["trouble"], "remedy": holder["remedy"]}
            yield warning(image_cause("holder-unreachable", holder=holder["name"], image=image, **trouble))


def is_absent(probe: ImageCause | None) -> bool:
    """Return whether the registry has said that it has no image of this name."""
    return probe is not None and probe.code in _NOT_FOUND


def warning(cause: ImageCause, summary: str = "", remedy: str = "", *, age: float | None = None) -> Finding:
    """`summary` and `remedy` replace the cause's own words, if the finding has more to say."""
    finding = Check.IMAGE.warn(summary or cause.reason, remedy or cause.remedy, age=age)
    return replace(finding, image_cause=cause)


def resolution_of(explained: ExplainShape) -> DecisionShape | None:
    return explained["tag"]["decision"] if "tag" in explained else explained.get("resolution")


def _unfinished_pull(explained: ExplainShape, probe: ImageCause | None) -> Iterator[Finding]:
    image, name = explained["image"], resolution_of(explained)
    if name and "cover_remedy" in name and "remedy" in name:
        yield warning(image_cause("no-outage-cover", image=image, why=name["why"], remedy=name["remedy"]))
    summary = f"the pull of {image} is unfinished after {explained['unfinished']:.0f} s"
    retry = "if the pull has failed, retry it"
    if probe is None:
        yield Check.IMAGE.warn(summary, retry)
    else:
        probe = _with_declaration(explained, probe)
        yield warning(probe, f"{summary}: {probe.reason}", _remedy(explained, probe) or retry)


def _with_declaration(explained: ExplainShape, probe: ImageCause) -> ImageCause:
    """Add the value `declare`, which says how to use the cluster's copy, if a declared outage would."""
    name = resolution_of(explained)
    if not (name and name.get("outage_cover") and _complete_holders(explained)):
        return probe
    declare = how_to_declare([Reference.parse(explained["image"])])
    return replace(probe, values={**probe.values, "declare": declare})


def _remedy(explained: ExplainShape, probe: ImageCause) -> str:
    """Return the probe's remedy, and the advice that depends on the pod's error, each with its condition."""
    name = resolution_of(explained)
    holders = [holder["name"] for holder in _complete_holders(explained)]
    is_denied = probe.code == "denied"
    remedies = [probe.remedy]
    if is_denied:
        remedies = [READ_POD_ERROR, _IF_PROHIBITED, f"after another refusal, {probe.remedy}"]
    was_pulled = bool(name and holders and name.get("inputs", {}).get("image") == "pulled")
    if was_pulled and is_denied:
        remedies.append(BEHIND_LOGIN)
    if was_pulled and (is_denied or is_absent(probe)):
        remedies.append(
            "if a pod that may read the image gets `not found`, the registry has lost the image, which is "
            f"still on {format_names(holders)}, so push it again"
        )
    if rule_of(probe).may_hide_outage and "declare" in probe.values:
        remedies.append(f"only if the registry is at fault, {probe.values['declare']}")
    return "; ".join(filter(None, remedies))


def _platform_mismatch(explained: ExplainShape, machine: str) -> Finding | None:
    offered = [part["platform"] for part in explained["parts"] if part["platform"]]
    try:
        wanted = platform_of_machine(machine)
        if not offered or any(runs(parse_platform(name), wanted) for name in offered):
            return None
    except ConfigError:
        return None
    return warning(
        image_cause("platform", image=explained["image"], offered=format_names(offered), wanted=str(wanted))
    )


def _last_pull(explained: ExplainShape, pull: PullShape, check_registry: CheckRegistry) -> Finding:
    seconds, state, summary = pull["seconds"], pull["state"], _describe(explained, pull)
    age = pull["age"] if state == "whole" else None
    lacks_cpu = _lacks_cpu(pull)
    is_slow = lacks_cpu or (
        seconds >= SLOW_SECONDS and pull["upstream"] + pull["peers"] < SLOW_RATE * seconds
    )
    if state == "failed":
        cause = image_cause("unpack-failed")
        return warning(cause, f"{cause.reason}: {summary}")
    if pull["unpacking"] >= (seconds if is_slow else SLOW_SECONDS):
        cause = image_cause("slow-unpacking", remedies=_unpacking_remedy(explained))
        doubt = ", unless the pull has ended" if pull.get("silent") else ""
        return warning(cause, f"{cause.reason}{doubt}: {summary}", age=age)
    if any("trouble" in holder for holder in _complete_holders(explained)):
        is_slow = False  # the unreachable holder is the cause, and has its own finding
    is_incomplete = state in {"arriving", "stopped"}
    peers = pull.get("slowest_senders", pull["senders"] if pull["peers"] > pull["upstream"] else [])
    is_registry_bound = (
        pull.get("registry_bound")
        or not peers
        or any(part["leases"] for part in explained["parts"])
        or (is_incomplete and _needs_registry(explained))
    )
    probe = check_registry("GET") if is_registry_bound and (is_slow or is_incomplete) else None
    if probe and (rule_of(probe).fails_every_pull or (is_absent(probe) and is_incomplete)):
        return warning(probe, f"{probe.reason}; {summary}", age=age)
    if state == "stopped":
        cause = image_cause("stalled")
    elif not is_slow:
        return replace(Check.IMAGE.ok(summary), age=age)
    elif lacks_cpu:
        cause = image_cause("slow-cpu", seconds=f"{pull['cpu_wait']:.0f}", remedy=pull["cpu_remedy"])
    elif not peers:
        cause = image_cause("slow-registry")
    elif is_registry_bound:
        cause = _slow_relay(explained, peers)
    else:
        cause = _slow_peers(explained, peers)
    # The mirror does not learn that a pull has failed, as it does on a full disk.
    doubt = "" if state == "whole" else ", unless the pull has failed"
    return warning(cause, f"{cause.reason}{doubt}: {summary}", age=age)


def _lacks_cpu(pull: PullShape) -> bool:
    """Only the bytes from peers pass through the mirror."""
    is_long = pull["seconds"] + pull["unpacking"] >= SLOW_SECONDS
    return is_long and bool(pull["senders"]) and pull.get("cpu_wait", 0.0) > pull["seconds"] / 2


def _unpacking_remedy(explained: ExplainShape) -> str:
    remedies = ["check the load on this node's disk and CPU"]
    if release := tuple(map(int, re.findall(r"\d{1,4}", explained.get("containerd", ""))[:2])):
        program = "igzip" if release >= WITH_IGZIP else "unpigz"
        remedies.append(f"for gzip layers, install {program} on the node and restart containerd")
        if release >= WITH_CONCURRENT_UNPACKS:
            condition = ""
            if explained.get("discards_layers"):
                condition = ", which needs discard_unpacked_layers = false"
            remedies.append(f"raise containerd's max_concurrent_unpacks{condition}")
        remedies.append("set --warm-updates or --warm to unpack images before pods need them")
    return "; ".join(remedies)


def _slow_relay(explained: ExplainShape, senders: list[str]) -> ImageCause:
    """Name no registry, because a peer may download a shared layer for an image of another registry.

    The pull has waited for a layer that no node had in full, but that may not have been the slowest one.
    """
    peers = format_names(senders)
    return replace(
        _slow_peers(explained, senders),
        reason=f"a layer came slowly through {peers}, which may still have been downloading it",
        remedy=f"check the network path to {peers}, and run `doctor {explained['image']}` there; if the "
        "layer was downloaded there for another image, check the registry of that image",
    )


def _slow_peers(explained: ExplainShape, senders: list[str]) -> ImageCause:
    others = {download["name"] for part in explained["parts"] for download in part["partials"]} - {
        explained["node"]
    }
    sharing = f", which {format_names(sorted(others))} may be sharing" if others else ""
    verb = "is" if len(senders) == 1 else "are"
    return image_cause(
        "slow-peers", peers=format_names(senders), verb=verb, sharing=sharing, image=explained["image"]
    )


def _describe(explained: ExplainShape, pull: PullShape) -> str:
    image, upstream = explained["image"], pull["upstream"]
    manifests = sum(part["size"] for part in explained["parts"] if part["role"] in {"index", "manifest"})
    if pull["peers"] and upstream <= manifests:
        upstream = 0  # The registry sends the manifests by design, which is no failure to share.
    sources = {"the registry": upstream, format_names(pull["senders"]) or "peers": pull["peers"]}
    received = " and ".join(f"{_format_size(size)} from {name}" for name, size in sources.items() if size)
    seconds, unpacking = pull["seconds"], pull["unpacking"]
    if pull.get("silent"):
        state = (
            f"{image} was downloaded in {seconds:.1f} s, and {unpacking:.0f} s later containerd shows "
            "neither progress nor an error"
        )
    elif pull["state"] == "unpacking":
        state = f"{image} was downloaded in {seconds:.1f} s and has been unpacking for {unpacking:.0f} s"
    elif pull["state"] == "failed":
        state = f"{image} was downloading for {seconds:.1f} s"
    elif pull["state"] != "whole":
        state = f"{image} is not fully downloaded after {seconds:.0f} s"
    else:
        state = f"{image} is here, pulled in {seconds:.1f} s"
        if unpacking >= 1:
            state += f" and unpacked {unpacking:.1f} s later"
    failed = "".join(
        f"; {peer} failed: {why}" for peer, why in islice(pull.get("failed_peers", {}).items(), 2)
    )
    tried = "".join(f"; it tried the registry because {why}" for why in pull.get("trials", [])[-1:])
    gave_way = f"; this node gave way to faster ones, because {why}" if (why := pull.get("gave_way")) else ""
    return f"{state}: {received or 'no data received'}{gave_way}{failed}{tried}"


def _format_size(size: int) -> str:
    return f"{size / MB:.1f} MB" if size >= MB else f"{size / 1000:.1f} kB"


def _warm_pull(explained: ExplainShape, check_registry: CheckRegistry) -> Finding:
    summary = f"{explained['image']} is warm: it is unpacked, so a pull downloads no layers"
    name = resolution_of(explained)
    probe = check_registry("HEAD") if name and name["source"] == "upstream" else None
    if probe and probe.code in {"policy", "download-refused"}:
        return warning(probe, f"{probe.reason}; {summary}")
    return Check.IMAGE.ok(summary)


def _next_pull(explained: ExplainShape, check_registry: CheckRegistry) -> Finding:
    image, name = explained["image"], resolution_of(explained)
    summary, needs_registry = f"{image}: {summarize(explained)}", _needs_registry(explained)
    probe = None
    if name and not explained.get("stored") and (needs_registry or name["source"] == "upstream"):
        probe = check_registry("GET" if needs_registry else "HEAD")
    if probe is not None:
        probe = _with_declaration(explained, probe)
        if probe.code == "denied":
            summary += "; the registry requires a login"
        elif probe.code != "served":
            return warning(probe, f"{probe.reason}; {summary}", _remedy(explained, probe))
    if holders := [holder["name"] for holder in _complete_holders(explained)]:
        summary += f"; nodes with a complete copy: {format_names(holders)}"
    advice = "" if explained["parts"] else "if a node already runs this image, run `doctor` there"
    return replace(Check.IMAGE.ok(summary), remedy=advice, image_cause=probe)


def _needs_registry(explained: ExplainShape) -> bool:
    """Return whether a pull depends on the registry for a config or a layer, directly or through a peer."""
    blobs = [part for part in explained["parts"] if part["role"] in {"config", "layer"}]
    return not blobs or any(_source(part) in {"upstream", "relayed"} for part in blobs)


def _complete_holders(explained: ExplainShape) -> list[ExplainedHolderShape]:
    parts = [{holder["name"]: holder for holder in part["holders"]} for part in explained["parts"]]
    complete = [
        {name for name, holder in holders.items() if holder["kind"] == "complete"} for holders in parts
    ]
    everywhere = set.intersection(*complete) if complete else set()
    return [parts[0][name] for name in sorted(everywhere)]
