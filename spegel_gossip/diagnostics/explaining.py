"""What a pull of an image on this node would do now, blob by blob, and why.

It takes the steps of a pull, and repeats the reason that each gives. No rule is written here.
"""

from __future__ import annotations

import platform
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import trio

from spegel_gossip.config.values import Store
from spegel_gossip.diagnostics.admin.shapes import (
    DecisionShape,
    ExplainedArrivalShape,
    ExplainedHolderShape,
    ExplainedLeaseShape,
    ExplainedOwnerShape,
    ExplainedPartShape,
    ExplainedTagShape,
    ExplainShape,
    PullShape,
)
from spegel_gossip.diagnostics.checks import MirrorUse
from spegel_gossip.diagnostics.inspected import InspectedParts
from spegel_gossip.diagnostics.snapshots import each
from spegel_gossip.errors import ConfigError, SpegelGossipError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidReferenceError
from spegel_gossip.oci.manifest import IndexEntry, Manifest, ManifestKind, parse_manifest_untrusted
from spegel_gossip.oci.platforms import choose, platform_of_machine
from spegel_gossip.oci.reference import Reference, TagName
from spegel_gossip.registry.answers import TagLeftToUpstreamError
from spegel_gossip.registry.manifests import Observation, Tags
from spegel_gossip.registry.mirror import UNANSWERED_IS_NEWS
from spegel_gossip.registry.rules import KeptOutError, check_name
from spegel_gossip.routing.interface import NoHolderError, Purpose, RoutingError, parse_key
from spegel_gossip.routing.lookup.views import HolderView, KeyView
from spegel_gossip.stores.content import local_manifest
from spegel_gossip.util.findings import Check, some_of

MAX_PARTS: Final = 256
"""Blobs that are explained of one image; the largest images have half as many."""

MAX_PLATFORMS: Final = 4
"""Images of an index that are looked into where none is for this machine."""

QUIET_AFTER: Final = 30.0
"""Seconds without a byte after which a pull is said to have stopped: containerd writes a MiB at a time."""

_PULLED: Final = ("config", "layer")


def left_to_upstream(why: str, remedy: str = "") -> DecisionShape:
    """Return that a pull goes to the registry, and what to change if that is not wanted."""
    decision: DecisionShape = {"source": "upstream", "members": [], "why": why}
    if remedy:
        decision["remedy"] = remedy
    return decision


def _unanswered(age: float) -> DecisionShape:
    decision = left_to_upstream(
        f"containerd asked for it {age:.0f} s ago, and nothing has come",
        "ask `doctor` about the image: it asks the registry",
    )
    return {**decision, "unanswered": round(age, 3)}


@dataclass(frozen=True, slots=True)
class _ImagePart:
    """A blob of the image, and what it is in it."""

    role: str
    digest: Digest
    size: int = 0
    platform: str = ""


class Explainer:
    """Explains images."""

    def __init__(self, parts: InspectedParts, use: MirrorUse | None) -> None:
        """Take the running parts, and who knows whether containerd asks the mirror, if there is one."""
        self._parts = parts
        self._use = use
        self._tags = Tags(store=parts.store, router=parts.lookup)

    async def explain(self, query: Mapping[str, str]) -> ExplainShape:
        """Return what is known of an image, and what a pull would do."""
        text = query.get("image", "")
        if not text:
            raise InvalidReferenceError(text, "ask with ?image= and an image's name or a digest")
        shape: ExplainShape = {"image": text, "node": self._parts.config.node_name, "parts": []}
        key = parse_key(text)
        # A digest alone may be of any repository.
        reference = None if isinstance(key, Digest) and "@" not in text else Reference.parse(text)
        passed_by = None if reference is None else await self._passed_by(reference.registry)
        root: Digest | None
        if isinstance(key, Digest):
            root = key
        else:
            shape["tag"], root = await self._tag(key, passed_by)
        if root is not None:
            parts = await self._parts_of(root)
            shape["parts"] = await self._explain_all(parts, reference, passed_by)
            # Manifests are looked for to explain an image; containerd alone asks for the rest.
            wanted = [part.digest for part in parts if part.role in _PULLED]
            if (pull := self._pull(root, wanted, key)) is not None:
                shape["pull"] = pull
        return shape

    async def _passed_by(self, registry: str) -> DecisionShape | None:
        """Return that containerd does not ask this mirror, if that is so."""
        obstacle = None if self._use is None else await self._use.obstacle(registry)
        return None if obstacle is None else left_to_upstream(obstacle.summary, obstacle.remedy)

    def _pull(self, root: Digest, digests: Sequence[Digest], key: Digest | TagName) -> PullShape | None:
        parts, now = self._parts, trio.current_time()
        arrivals, held, partials = parts.reports.arrivals, parts.store.blobs(), parts.store.partials()
        pull, swarm = arrivals.last_pull(digests, now), parts.config.swarm
        if pull is None:
            return None
        upstream, peers = arrivals.upstream_and_peers(pull.digests)
        senders = [name for digest in pull.digests for name in parts.fetcher.senders(digest)]
        # Of what still arrives, the bytes that nobody has counted yet are of whoever sends it now.
        coming = {one.digest: one for one in parts.lookup.fetches.node.downloads.arriving()}
        for digest in pull.digests:
            if (status := partials.get(digest)) is None:
                continue
            rest = max(0, status.offset - arrivals.upstream_and_peers([digest])[1])
            if arrivals.is_sent(digest):
                peers += rest
                senders += [coming[digest].parent] if digest in coming else []
            else:
                upstream += rest
        is_whole = all(digest in held for digest in digests)
        growing = {digest for digest, one in coming.items() if now - one.touched_at < QUIET_AFTER}
        # Without the swarm nobody takes note of what grows.
        is_arriving = any(digest in partials for digest in digests if digest in growing or not swarm)
        if not is_whole and not is_arriving and self._use is not None and not self._use.keeps_layers:
            return None
        begun_at, ended_at = pull.begun_at, pull.ended_at if is_whole else now
        if isinstance(key, TagName) and (asked := parts.registry.last_pulls.get(key)) is not None:
            # A registry may be slow to say what the tag names.
            begun_at = min(begun_at, asked.asked_at)
        unpacked_at = arrivals.unpacked_at(root, now) if is_whole else 0.0
        state = "arriving" if is_arriving else "stopped"
        if is_whole:
            state = "unpacking" if unpacked_at == now else "whole"
        return {
            "state": state,
            "seconds": round(ended_at - begun_at, 3),
            "unpacking": round(max(0.0, unpacked_at - ended_at), 3),
            "age": round(now - ended_at, 3),
            "upstream": upstream,
            "peers": peers,
            "senders": [name for name in dict.fromkeys(senders) if name],
        }

    async def _tag(
        self, name: TagName, passed_by: DecisionShape | None
    ) -> tuple[ExplainedTagShape, Digest | None]:
        parts = self._parts
        view = await parts.lookup.survey(name)
        # What nobody may be answered with is told all the same.
        known = Observation(Digest.parse(view.digest), view.observed_at) if view.digest else None
        decision, answer = await self._decide_tag(name, view, passed_by)
        known = answer or known
        if known is None and (pull := parts.registry.last_pulls.get(name)) is not None:
            age = trio.current_time() - pull.asked_at
            if pull.digest is not None and pull.digest in parts.store.blobs():
                known = Observation(pull.digest, 0.0)
            elif passed_by is None and age < UNANSWERED_IS_NEWS:
                # More than that nobody else has it, this is why the pull failed.
                decision = _unanswered(age)
        tag: ExplainedTagShape = {
            "name": str(name),
            "policy": str(parts.config.tag_policies.policy_of(name)),
            "digest": "" if known is None else str(known.digest),
            "observed_at": 0.0 if known is None else known.observed_at,
            "purged_at": view.purged_at,
            "namings": [
                {"digest": one.digest, "observed_at": one.observed_at, "holders": list(one.holders)}
                for one in view.namings
            ],
            "owners": self._owners(view),
            "holders": [self._holder(holder) for holder in view.holders],
            "decision": decision,
        }
        return tag, None if known is None else known.digest

    async def _decide_tag(
        self, name: TagName, view: KeyView, passed_by: DecisionShape | None
    ) -> tuple[DecisionShape, Observation | None]:
        """Take the mirror's own steps; return what a pull comes to, and what the tag is answered with."""
        kept_out = self._kept_out(name.registry, name.repository, name) or passed_by
        if kept_out is not None:
            return kept_out, None
        reference = Reference(name.registry, name.repository, name.tag, None)
        if self._parts.config.store is Store.CONTAINERD and self._parts.resolver.handles(reference):
            candidate, is_served, why = await self._parts.resolver.preview(reference)
            if candidate is not None:
                known = Observation(candidate.digest, candidate.confirmed_at_ms / 1000)
                holder = "local" if known.digest in self._parts.store.blobs() else "peer"
                return {"source": holder if is_served else "upstream", "members": [], "why": why}, known
        policy, now = self._parts.config.tag_policies.policy_of(name), time.time()
        try:
            answer = (await self._tags.acceptable(name, policy, now))[0]
        except TagLeftToUpstreamError as exc:
            remedy = "give a --tag-policy that lets the cluster answer" if policy.is_never else ""
            return left_to_upstream(exc.why, remedy), None
        except RoutingError as exc:
            if view.purged_at > 0:
                return left_to_upstream("it was purged, and nobody has pulled it since"), None
            return self._not_found(exc, view, "a whole image of this name"), None
        source = "local" if answer.digest in self._parts.store.blobs() else "peer"
        return {"source": source, "members": [], "why": policy.reason(answer.observed_at, now)}, answer

    def _not_found(self, failure: RoutingError, view: KeyView, what: str = "all of it") -> DecisionShape:
        """Return that a pull goes to the registry, as the router has no holder to give."""
        for holder in view.holders:
            if (trouble := self._parts.gossip.tcp_failure(holder.name)) is not None:
                why = f"{holder.name} has it and is not reached over TCP: {trouble.fault.value}"
                return left_to_upstream(why, trouble.remedy())
        if failure.remedy:
            return left_to_upstream(str(failure), failure.remedy)
        names = sorted(member.name for member in self._parts.gossip.members() if member.is_live)
        if len(names) == 1:
            for finding in self._parts.diagnosis.findings():
                if finding.check is Check.SEEDS and finding.remedy:
                    return left_to_upstream(finding.summary, finding.remedy)
            return left_to_upstream(
                "this node knows no other node", "if there are others, give one as --seed"
            )
        if type(failure) is NoHolderError:
            return left_to_upstream(f"none of {some_of(names)} has {what}")
        return left_to_upstream(str(failure))

    async def _parts_of(self, root: Digest) -> list[_ImagePart]:
        manifest = await self._manifest(root)
        if manifest is None:
            return [_ImagePart("blob", root)]
        if manifest.kind is not ManifestKind.INDEX:
            return [_ImagePart("manifest", root), *_children(manifest)]
        parts = [_ImagePart("index", root)]
        for entry in images_for(platform.machine(), manifest):
            one = entry.descriptor
            parts.append(_ImagePart("manifest", one.digest, one.size, str(entry.platform or "")))
            image = await self._manifest(one.digest)
            parts += [] if image is None else _children(image)
        return parts[:MAX_PARTS]

    async def _manifest(self, digest: Digest) -> Manifest | None:
        if digest in self._parts.store.blobs():
            return await local_manifest(self._parts.store, digest)
        try:
            return parse_manifest_untrusted(await self._parts.fetcher.fetch_manifest(digest, may_lease=False))
        except SpegelGossipError:
            # It is none, nobody has it, or nobody could be asked: the survey says which.
            return None

    async def _explain_all(
        self, parts: Sequence[_ImagePart], reference: Reference | None, passed_by: DecisionShape | None
    ) -> list[ExplainedPartShape]:
        async def explain(part: _ImagePart) -> ExplainedPartShape:
            view = await self._parts.lookup.survey(part.digest)
            return {
                "role": part.role,
                "digest": str(part.digest),
                "size": part.size or view.size or self._parts.store.blobs().get(part.digest, 0),
                "platform": part.platform,
                "owners": self._owners(view),
                "holders": [self._holder(holder) for holder in view.holders],
                "leases": _leases(view),
                "partials": self._partials(view),
                "waiting": view.waiting,
                "decision": await self._decide_blob(part.digest, view, reference, passed_by),
            }

        return await each(parts, explain)

    async def _decide_blob(
        self, digest: Digest, view: KeyView, reference: Reference | None, passed_by: DecisionShape | None
    ) -> DecisionShape:
        """Go the way of a pull: the filters, the store, the owner's word, and whoever has it."""
        parts, advice = self._parts, view.advice
        if reference is not None:
            kept_out = self._kept_out(reference.registry, reference.repository, digest) or passed_by
            if kept_out is not None:
                return kept_out
        if digest in parts.store.blobs():
            return {"source": "local", "members": [], "why": "held here"}
        can_reach = parts.lookup.fetches.can_reach
        if parts.config.swarm and advice is not None and all(map(can_reach, advice.sources)):
            source = "peer" if advice.sources else "wait" if advice.must_wait else "upstream"
            return {"source": source, "members": list(advice.sources), "why": advice.why}
        try:
            found = await parts.lookup.lookup(digest, Purpose.READ)
        except RoutingError as exc:
            return self._not_found(exc, view)
        names = [peer.name for peer in found.holders]
        return {"source": "peer", "members": names, "why": "whoever has it is asked, in this order"}

    def _kept_out(self, registry: str, repository: str, reference: Digest | TagName) -> DecisionShape | None:
        """Return the mirror's refusal of such a request, if it would refuse."""
        config = self._parts.config
        scope = self._parts.reach if config.repository_scope else None
        try:
            check_name(registry, repository, reference, filters=config.content_filter, scope=scope)
        except KeptOutError as exc:
            return left_to_upstream(str(exc), exc.remedy)
        return None

    def _owners(self, view: KeyView) -> list[ExplainedOwnerShape]:
        return [
            {
                "name": owner.name,
                "state": self._state_of(owner.name),
                "answered": owner.has_answered,
                "young": owner.is_young,
                "agrees": owner.has_same_view,
                "hidden": list(owner.hidden),
            }
            for owner in view.owners
        ]

    def _holder(self, holder: HolderView) -> ExplainedHolderShape:
        shape: ExplainedHolderShape = {
            "name": holder.name,
            "zone": holder.zone,
            "kind": "complete" if holder.is_complete else "partial",
            "state": self._state_of(holder.name),
        }
        trouble = self._parts.gossip.tcp_failure(holder.name)
        if trouble is not None:
            shape["trouble"] = trouble.fault.value
            shape["remedy"] = trouble.remedy()
        return shape

    def _partials(self, view: KeyView) -> list[ExplainedArrivalShape]:
        return [
            {
                "name": one.name,
                "zone": one.zone,
                "state": self._state_of(one.name),
                "offset": one.offset,
                "total": one.total,
                "reads_from": one.reads_from,
            }
            for one in view.arrivals
        ]

    def _state_of(self, name: str) -> str:
        member = self._parts.gossip.get(name)
        return "unknown" if member is None else member.state.name.lower()


def _leases(view: KeyView) -> list[ExplainedLeaseShape]:
    return [
        {"holder": one.name, "offset": one.offset, "total": one.total, "age": one.lease_age}
        for one in view.arrivals
        if one.lease_age is not None
    ]


def _children(manifest: Manifest) -> list[_ImagePart]:
    configs = [] if manifest.config is None else [manifest.config]
    parts = [("config", one) for one in configs] + [("layer", one) for one in manifest.layers]
    return [_ImagePart(role, one.digest, one.size) for role, one in parts]


def images_for(machine: str, index: Manifest) -> list[IndexEntry]:
    """Return the image of an index that a machine would pull, or the first few where none is for it.

    `machine` is what `uname -m` says there.
    """
    images = [entry for entry in index.manifests if not entry.is_attestation]
    try:
        chosen = choose(images, platform_of_machine(machine))
    except ConfigError:
        chosen = None
    return images[:MAX_PLATFORMS] if chosen is None else [chosen]
