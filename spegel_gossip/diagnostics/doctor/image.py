"""Whether the mirror serves an image, judged by what `explain` says of it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Iterator

from spegel_gossip.diagnostics.admin.shapes import (
    DecisionShape,
    ExplainedHolderShape,
    ExplainShape,
    PullShape,
)
from spegel_gossip.errors import ConfigError
from spegel_gossip.oci.platforms import parse_platform, platform_of_machine, runs
from spegel_gossip.util.findings import Check, Finding, Level, some_of

MB = 1_000_000
SLOW_SECONDS = 10.0
"""A pull that took less is not complained of."""

SLOW_RATE = 2 * MB
"""Bytes a second below which a pull is called slow."""

_PLACES = {
    "local": "from this node",
    "peer": "from {}",
    "wait": "from a node that fetches it now",
    "upstream": "from the registry",
}


def missing_bytes(explained: ExplainShape) -> int:
    """Return how much of an image is not on this node."""
    return sum(part["size"] for part in explained["parts"] if part["decision"]["source"] != "local")


AskRegistry = Callable[[], tuple[str, str]]
"""Returns what its registry says of the image, and what to do if that is no good."""


def image_findings(
    explained: ExplainShape,
    told: Container[str] = (),
    *,
    machine: str = "",
    ask_registry: AskRegistry = lambda: ("", ""),
) -> Iterator[Finding]:
    """Yield what keeps an image out of the mirror, each cause once; else how it came, or would come.

    Then whoever has it and cannot be reached.

    Args:
        explained: the node's answer
        told: remedies that are given already; the same fault is not told again
        machine: what `uname -m` says on this node
        ask_registry: called if that is where the fault seems to be
    """
    image = explained["image"]
    if "tag" in explained and "unanswered" in (decision := explained["tag"]["decision"]):
        said, remedy = ask_registry()
        asked = f"containerd asked for {image} {decision['unanswered']:.0f} s ago, and nothing has come"
        yield Check.IMAGE.warn(f"{asked}: {said}", remedy or "pull it again")
        return
    if (foreign := _made_for_others(explained, machine)) is not None:
        yield foreign
        return
    decisions = [part["decision"] for part in explained["parts"]]
    if "tag" in explained:
        decisions.insert(0, explained["tag"]["decision"])
    # What keeps the tag out keeps its parts out too, and is said once.
    causes: dict[str, str] = {}
    for one in decisions:
        if one.get("remedy"):
            causes.setdefault(one["remedy"], one["why"])
    for remedy, why in causes.items():
        if remedy not in told:
            summary = f"{image} comes from the registry: {why}"
            yield Check.IMAGE.warn(summary, remedy)
    if not causes:
        yield (
            _pulled(explained, explained["pull"], ask_registry)
            if "pull" in explained
            else _planned(explained, decisions)
        )
    for holder in _holders(explained):
        if "trouble" in holder:
            yield Check.IMAGE.warn(
                f"{holder['name']} has {image} and is not reached over TCP: {holder['trouble']}",
                holder["remedy"],
            )


def _made_for_others(explained: ExplainShape, machine: str) -> Finding | None:
    """Return that an index has no image for this machine, if that is so."""
    offered = [part["platform"] for part in explained["parts"] if part["platform"]]
    try:
        wanted = platform_of_machine(machine)
        if not offered or any(runs(parse_platform(one), wanted) for one in offered):
            return None
    except ConfigError:
        return None
    return Check.IMAGE.warn(
        f"{explained['image']} is made for {some_of(offered)}, and this node is {wanted}",
        f"push it for {wanted} too, or keep its pods away by the label kubernetes.io/arch",
    )


def _pulled(explained: ExplainShape, pull: PullShape, ask_registry: AskRegistry) -> Finding:
    """Return how an image came here, and what took long if it did."""
    seconds, summary = pull["seconds"], _how_it_came(explained["image"], pull)
    age = pull["age"] if pull["state"] == "whole" else None
    is_slow = seconds >= SLOW_SECONDS and pull["upstream"] + pull["peers"] < SLOW_RATE * seconds
    if pull["unpacking"] >= (seconds if is_slow else SLOW_SECONDS):
        remedy = "look at this node's disk and processor time"
        return Check.IMAGE.warn(f"unpacking takes long: {summary}", remedy, age=age)
    is_cut_off = any("trouble" in one for one in _holders(explained))
    if pull["state"] != "stopped" and (not is_slow or is_cut_off):
        return Finding(check=Check.IMAGE, level=Level.OK, summary=summary, age=age)
    slow, remedy = _slowest(explained, pull, ask_registry)
    if pull["state"] == "stopped":
        remedy = f"see in `kubectl describe pod` why containerd gave up; if it did not, {remedy}"
        return Check.IMAGE.warn(f"nothing arrives now: {summary}", remedy)
    return Check.IMAGE.warn(f"{slow} slow: {summary}", remedy, age=age)


def _slowest(explained: ExplainShape, pull: PullShape, ask_registry: AskRegistry) -> tuple[str, str]:
    """Return who sent most, and what to do if that was too slow."""
    # A copy that grows elsewhere is as slow as what it comes from.
    is_fetched = any(part["leases"] for part in explained["parts"])
    if is_fetched or pull["upstream"] >= pull["peers"]:
        said, remedy = ask_registry()
        if remedy:
            return "the registry is", f"{said}: {remedy}"
        return "the registry is", (
            "look at the line to it, whether it limits what it sends, "
            "and at containerd's max_concurrent_downloads"
        )
    names = some_of(pull["senders"])
    others = {one["name"] for part in explained["parts"] for one in part["partials"]} - {explained["node"]}
    sharing = f", which {some_of(sorted(others))} may share now" if others else ""
    remedy = f"look at the line to {names}{sharing}, and at what `doctor {explained['image']}` says there"
    return f"{names} {'is' if len(pull['senders']) == 1 else 'are'}", remedy


def _how_it_came(image: str, pull: PullShape) -> str:
    sources = {"the registry": pull["upstream"], some_of(pull["senders"]): pull["peers"]}
    came = " and ".join(f"{size / MB:.1f} MB from {name}" for name, size in sources.items() if size)
    seconds, unpacking = pull["seconds"], pull["unpacking"]
    if pull["state"] == "unpacking":
        state = f"came in {seconds:.1f} s, and containerd has been unpacking it for {unpacking:.0f} s"
    elif pull["state"] != "whole":
        state = f"is not whole {seconds:.0f} s after its pull began"
    else:
        state = f"is here, pulled in {seconds:.1f} s"
        if unpacking >= 1:
            state += f" and unpacked {unpacking:.1f} s later"
    return f"{image} {state}: {came or 'no byte came'}"


def _planned(explained: ExplainShape, decisions: list[DecisionShape]) -> Finding:
    """Return from where a pull would get an image."""
    image = explained["image"]
    if not explained["parts"]:
        return Finding(
            check=Check.IMAGE,
            level=Level.OK,
            summary=f"{image}: a pull begins at the registry, since {decisions[0]['why']}",
            remedy="where it runs already, `doctor` says why that node gives none; "
            "a node that `members` lacks needs a --seed of this cluster",
        )
    sources = Counter(part["decision"]["source"] for part in explained["parts"])
    asked = dict.fromkeys(name for one in decisions if one["source"] == "peer" for name in one["members"])
    parts = ", ".join(
        f"{sources[source]} {place.format(some_of(list(asked)))}"
        for source, place in _PLACES.items()
        if sources[source]
    )
    plan = f"{image}: of its {len(explained['parts'])} parts a pull gets {parts}"
    holders = [one["name"] for one in _holders(explained)]
    if holders:
        plan += f"; nodes with all of it: {some_of(holders)}"
    return Check.IMAGE.ok(plan)


def _holders(explained: ExplainShape) -> list[ExplainedHolderShape]:
    """Return the nodes that have every part."""
    parts = [{one["name"]: one for one in part["holders"]} for part in explained["parts"]]
    complete = [{name for name, one in holders.items() if one["kind"] == "complete"} for holders in parts]
    everywhere = set.intersection(*complete) if complete else set()
    return [parts[0][name] for name in sorted(everywhere)]
