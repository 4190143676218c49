"""Handlers for the admin commands that change state: `keyring` and `prefetch`.

The admin server turns their exceptions into error responses.
"""

import random
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec
import structlog
import trio

from spegel_gossip.diagnostics.admin.server import ArgumentError, Command
from spegel_gossip.diagnostics.admin.shapes import KeyringShape, PrefetchNodeShape, PrefetchShape
from spegel_gossip.interfaces.pulling import PullLogin
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.net.wire.credentials import Credentials
from spegel_gossip.net.wire.keyring import Keyring, KeyringChangeError, KeyringFile, fingerprint
from spegel_gossip.node.assembly import Parts
from spegel_gossip.node.earning import Earned, Earner
from spegel_gossip.node.prefetching import make_private_images
from spegel_gossip.node.tasks import Supervisor
from spegel_gossip.oci.reference import Reference
from spegel_gossip.replication.prefetch.campaign import MAX_AT_ONCE, Campaign, Campaigns, choose, restrict
from spegel_gossip.replication.prefetch.jobs import Jobs
from spegel_gossip.replication.prefetch.messages import COPY_PATH, PULL_PATH, PullStatus
from spegel_gossip.stores.containerd.disk.prefetch_room import PrefetchRoom
from spegel_gossip.swim.member import MemberState
from spegel_gossip.util.resources import run_in_thread

log = structlog.get_logger(__name__)

_rng = random.SystemRandom()


class KeyringControl:
    """Shows and changes the keyring of a running node."""

    def __init__(self, path: Path | None, credentials: Credentials) -> None:
        """`path` is None if the node runs without a key."""
        self._file = None if path is None else KeyringFile(path)
        self._credentials = credentials

    def commands(self) -> dict[str, Command]:
        """Return the POST handlers by path."""
        arguments = {"add": "key", "use": "fingerprint", "remove": "fingerprint"}
        return {f"/keyring/{verb}": partial(self._change, verb, name) for verb, name in arguments.items()}

    async def show(self, _query: Mapping[str, str]) -> KeyringShape:
        file, keyring = self._require_file(), self._credentials.keyring
        if keyring is None:
            raise KeyringChangeError(f"the key file {file.path} has not been loaded")
        return self._shape(file, keyring)

    async def _change(self, verb: str, name: str, arguments: Mapping[str, str]) -> KeyringShape:
        file = self._require_file()
        change = {"add": file.add, "use": file.use, "remove": file.remove}[verb]
        keyring = await run_in_thread(change, arguments.get(name, ""))
        self._credentials.keyring = keyring
        log.info("keyring changed by an admin command", change=verb, keys=len(keyring.keys))
        return self._shape(file, keyring)

    def _require_file(self) -> KeyringFile:
        if self._file is None:
            raise KeyringChangeError(
                "this node runs in plaintext and has no keyring: start it with --cluster-key-file"
            )
        return self._file

    @staticmethod
    def _shape(file: KeyringFile, keyring: Keyring) -> KeyringShape:
        return {
            "file": str(file.path),
            "keys": [
                {"fingerprint": fingerprint(key), "encrypts": key == keyring.primary} for key in keyring.keys
            ],
        }


class PrefetchControl:
    """Implements `prefetch`: asks members to pull an image, and serves such requests from other nodes."""

    def __init__(self, parts: Parts, tasks: Supervisor) -> None:
        self._parts = parts
        self.jobs = Jobs(
            parts.puller,
            parts.ledger,
            may_pull=parts.config.content_filter.allows_image,
            private=make_private_images(parts, tasks),
            room_guard=None if parts.pull_space is None else PrefetchRoom(parts.pull_space).guard,
        )
        self.campaigns = Campaigns(
            self.jobs, parts.peer_client, own_name=parts.config.node_name, peer=parts.lookup.peer
        )
        parts.peer_server.route(PULL_PATH, self.jobs.serve, method="POST")
        parts.peer_server.route(COPY_PATH, self.jobs.serve_copy, method="POST")

    async def begin(self, arguments: Mapping[str, str]) -> PrefetchShape:
        logins = _parse_logins(arguments["logins"]) if "logins" in arguments else []
        image = Reference.parse(arguments.get("image", ""))
        at_once = arguments.get("at_once", str(MAX_AT_ONCE))
        if not (at_once.isascii() and at_once.isdigit()) or int(at_once) < 1:
            raise ArgumentError(f"at_once must be a positive integer, not {at_once[:40]!r}")
        members = [
            Peer(member.name, member.record.zone, member.record.addresses)
            for member in self._parts.gossip.members()
            if member.state is MemberState.ALIVE
        ]
        config = self._parts.config
        first = config.node_name if logins else ""
        selection = arguments.get("nodes", "all")
        if "selected" in arguments:
            members = restrict(members, arguments["selected"].split(","), selection)
        nodes = choose(members, selection, own_zone=config.zone, rng=_rng, first=first)
        if logins and all(node.name != first for node in nodes):
            raise ArgumentError("this node is leaving the cluster: run the prefetch on another one")
        is_forced = arguments.get("force") == "true"
        return _campaign_shape(
            self.campaigns.begin(image, nodes, at_once=int(at_once), logins=logins, is_forced=is_forced)
        )

    async def earn_grant(self, arguments: Mapping[str, str]) -> Earned:
        """The plugin's `cover` posts to this route itself, so later releases must accept these arguments."""
        image, tries = Reference.parse(arguments.get("image", "")), arguments.get("tries", "")
        if image.digest is None or not (tries.isascii() and tries.isdigit()):
            raise ArgumentError("a grant needs an image with a digest, and a number of tries")
        if self.jobs.private is None:
            raise ArgumentError("this node serves an image layout, so no pod pulls through it")
        logins = [] if arguments.get("logins") == "[]" else _parse_logins(arguments.get("logins", ""))
        earner = Earner(self._parts.resolver, self.jobs.private)
        return await earner.earn(image, image.digest, logins, tries=int(tries))

    async def show(self, query: Mapping[str, str]) -> PrefetchShape:
        """Return the progress of prefetch `query["id"]`. A prefetch that is not polled gets cancelled."""
        return _campaign_shape(self._require(query.get("id", "")))

    async def stop(self, arguments: Mapping[str, str]) -> PrefetchShape:
        campaign = self._require(arguments.get("id", ""))
        campaign.stop()
        await trio.lowlevel.checkpoint()
        return _campaign_shape(campaign)

    def _require(self, text: str) -> Campaign:
        try:
            campaign = self.campaigns.get(bytes.fromhex(text))
        except ValueError as exc:
            raise ArgumentError("a prefetch id must be hexadecimal") from exc
        if campaign is None:
            raise ArgumentError(f"unknown prefetch id {text[:64]!r}: the prefetch may have ended")
        return campaign


def _parse_logins(text: str) -> list[PullLogin]:
    with suppress(ValueError, RecursionError, msgspec.DecodeError):  # Its message could quote a password.
        if logins := msgspec.json.decode(text, type=list[PullLogin]):
            return logins
    raise ArgumentError("logins must be a JSON list of objects with a username and a password")


def _campaign_shape(campaign: Campaign) -> PrefetchShape:
    return {
        "id": campaign.request.id.hex(),
        "image": str(campaign.request.image),
        "ended": campaign.has_ended,
        "nodes": [_node_shape(name, campaign.zones[name], status) for name, status in campaign.nodes.items()],
    }


def _node_shape(name: str, zone: str, status: PullStatus) -> PrefetchNodeShape:
    return {
        "name": name,
        "zone": zone,
        "state": status.state.name.lower(),
        "here": status.here,
        "total": status.total,
        "upstream": status.upstream,
        "peers": status.peers,
        "seconds": status.milliseconds / 1000,
        "problem": status.problem.name.lower() if status.problem else "",
        "detail": status.detail,
    }
