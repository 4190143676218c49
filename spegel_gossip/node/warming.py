"""Sets up warm images. Every node reports its pulls; only those with a `--warm` setting store anything."""

from __future__ import annotations

from functools import partial

from spegel_gossip.diagnostics.explain import Explainer
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.net.wire.response import WireError
from spegel_gossip.node.assembly import Parts
from spegel_gossip.node.tasks import Supervisor
from spegel_gossip.replication.spares.grants import GRANT_PATH, Grantee, Grantor
from spegel_gossip.replication.spares.latest import LATEST_PATH, LatestImages
from spegel_gossip.replication.spares.receiver import SpareReceiver
from spegel_gossip.replication.spares.warmer import Warmer


def make_grantee(parts: Parts) -> Grantee:
    async def ask(holder: Peer, body: bytes) -> int | None:
        try:
            return (await parts.peer_client.call(holder, "POST", GRANT_PATH, body=body)).status
        except WireError:
            return None

    return Grantee(router=parts.lookup, ask=ask)


def start_warming(
    parts: Parts, receiver: SpareReceiver, grantee: Grantee, explainer: Explainer, tasks: Supervisor
) -> None:
    config, filters = parts.config, parts.config.content_filter
    latest = LatestImages(
        store=receiver.store,
        facts=parts.lookup.facts,
        platform=str(parts.resolver.catalog.platform),
        is_shared=filters.allows_image,
        wall_clock=parts.machine.wall_clock,
        rng=parts.machine.rng,
        peers=lambda: {one.name for one in parts.gossip.members() if one.is_live} - {config.node_name},
        call=partial(_call, parts),
    )
    parts.peer_server.route(LATEST_PATH, latest.serve)
    parts.peer_server.route(GRANT_PATH, Grantor(parts.store.blobs()).serve, method="POST")
    tasks.subscribe("warm-announcer", latest.on_content)
    tasks.start_soon("warm-announcer", latest.run_announcer)
    if not config.warms_images:
        return
    warmer = Warmer(
        store=receiver.store,
        room=receiver.room,
        receiver=receiver,
        latest=latest,
        grantee=grantee,
        is_wanted=config.warms,
        unmatched=config.unmatched_warm_patterns,
    )
    latest.on_heard = warmer.hear
    explainer.warm_state = warmer.state
    parts.diagnosis.add(warmer.findings)
    tasks.start_soon("warmer", warmer.run)
    tasks.subscribe("warmer", warmer.on_content)


async def _call(parts: Parts, name: str, body: bytes | None) -> bytes | None:
    if (peer := parts.lookup.peer(name)) is None:
        return None
    try:
        response = await parts.peer_client.call(
            peer, "GET" if body is None else "POST", LATEST_PATH, body=body
        )
    except WireError:
        return None
    return response.body if response.status == 200 else None
