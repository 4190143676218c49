"""Remembers the logins with which the registry has served each image, for the policy `login`.

containerd downloads a manifest only after it has resolved the name with the same login, so the download
proves a *grant*. A grant is for one image, so a revoked login gets only the images that it has pulled before.
Grants are shared facts, which all holders of the image copy and save.

A download without a secret earns no grant. It may have used containerd's own login, but also one that
nerdctl, `ctr` or BuildKit keeps from the mirror. `new_logins.py` finds out whether containerd's login works.

The kubelet's own records cannot replace grants. They do not tell a pull that the cluster covered from a pull
that needed no secret, and their hashes include an email address that containerd never sees.

Each login is hashed once after each start of the mirror. A pull waits for the hash only if the cluster may
have to resolve the pull's name.
"""

import hashlib
from collections.abc import Callable
from functools import partial
from typing import Final

import structlog
import trio

from spegel_gossip.interfaces.content import BlobAdded, ContentEvent
from spegel_gossip.interfaces.facts import Fact, FactKey, FactKind
from spegel_gossip.interfaces.routing import Facts
from spegel_gossip.ledger.attempts import MAX_COMMIT_MS
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes.login import NO_LOGIN, LoginIdentity
from spegel_gossip.resolving.outages.access import topic_of
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.resources import run_in_thread

log = structlog.get_logger(__name__)

FRESH_GRANTS: Final = 4
"""How many of an image's newest grants a pull does not renew, since each renewal is sent to all holders."""

MAX_DOWNLOADS: Final = 1_024
"""Downloads that wait to be stored, or for a hash. At the limit, the oldest download earns no grant."""

MAX_LOGINS: Final = 1_024
"""Logins whose slow hash is cached. At the limit, the least recently used login is hashed again."""

HASH_BURST: Final = 64
"""New logins that may be hashed in a burst. Further logins are treated as having no grant."""

HASH_INTERVAL: Final = 1.0
"""Seconds after which another hash is allowed, so that a flood of logins takes a few percent of a core."""

_BY_A_LOGIN: Final = 2
"""The version of the fact that an image has some grant. In version 1, that grant may be `_unseen_key`."""

_scrypt: Final = partial(hashlib.scrypt, salt=b"spegel-gossip login", n=2**14, r=8, p=1, dklen=32)
"""Takes 16 MiB. Saved grants depend on these parameters."""


class _SlowHashes:
    """Makes a login expensive to guess from the grants that leave this process."""

    def __init__(self) -> None:
        self._hashes: BoundedTable[str, str] = BoundedTable(MAX_LOGINS)
        self._turn = trio.Lock()
        self._budget_full_at = 0.0
        self._is_flooded = False

    def known(self, login: str) -> str | None:
        if login not in self._hashes:
            return None
        self._hashes.move_to_end(login)
        return self._hashes[login]

    async def of(self, login: str) -> str | None:
        """Return a login's slow hash, or None if there are too many new logins or too little memory."""
        if self.known(login) is None:
            async with self._turn:
                if self.known(login) is None and self._may_hash():
                    try:
                        self._hashes[login] = (await run_in_thread(_scrypt, login.encode())).hex()
                    except (ValueError, MemoryError) as exc:  # hashlib reports OpenSSL's errors as ValueError
                        log.warning("cannot hash a login, so its pull gets no outage cover", reason=str(exc))
        return self.known(login)

    @property
    def has_spare_budget(self) -> bool:
        return self._budget_full_at - trio.current_time() < HASH_BURST * HASH_INTERVAL / 2

    def _may_hash(self) -> bool:
        now = trio.current_time()
        was_flooded = self._is_flooded
        if self._budget_full_at <= now:
            self._budget_full_at = now
            self._is_flooded = False
        if self._budget_full_at - now < HASH_BURST * HASH_INTERVAL:
            self._budget_full_at += HASH_INTERVAL
            return True
        self._is_flooded = True
        if not was_flooded:
            log.warning("too many new logins at once; pulls with some of them get no outage cover")
        return False


class Grants:
    """Every `image` is a repository with a digest."""

    def __init__(self, facts: Facts, cluster_ms: Callable[[], int]) -> None:
        self._facts = facts
        self._cluster_ms = cluster_ms
        self._hashes = _SlowHashes()
        self._downloads: BoundedTable[tuple[Reference, str], int] = BoundedTable(MAX_DOWNLOADS)
        self._unhashed: BoundedTable[tuple[Reference, str], int] = BoundedTable(MAX_DOWNLOADS)
        """Grants that are earned, but cannot be published before their login is hashed."""
        self._uses: BoundedTable[tuple[Reference, str], None] = BoundedTable(MAX_DOWNLOADS)
        """Pulls that may renew a grant once their login is hashed."""
        self._has_unhashed = trio.lowlevel.ParkingLot()

    async def run(self) -> None:
        """Hash new logins in the background, so that no download waits for a hash."""
        while True:
            while self._unhashed:
                (image, login), requested_at_ms = next(iter(self._unhashed.items()))
                if hashed := await self._hashes.of(login):
                    self._publish(image, hashed, requested_at_ms)
                self._unhashed.pop((image, login), None)
            if self._uses:
                (image, login), _ = self._uses.popitem()
                if self._hashes.has_spare_budget and (hashed := await self._hashes.of(login)):
                    self._renew(image, hashed)
            else:
                await self._has_unhashed.park()

    def requested(self, image: Reference, login: LoginIdentity) -> None:
        """Record a download. A secret earns a grant once containerd has stored the manifest."""
        # containerd downloads a digest once at a time, so the registry may have refused the earlier logins.
        for earlier in [one for one in self._downloads if one[0].digest == image.digest]:
            del self._downloads[earlier]
        if login.can_have_grants and not login.is_own:
            self._downloads[image, login.grant_key] = self._cluster_ms()

    def used(self, image: Reference, login: LoginIdentity) -> None:
        """Renew a login's existing grant, because an image with too many grants loses its oldest grant."""
        if hashed := self._hashes.known(login.grant_key):
            self._renew(image, hashed)
        elif login.can_have_grants and self._known(image)[FRESH_GRANTS:]:
            self._uses[image, login.grant_key] = None
            self._has_unhashed.unpark()

    def on_content(self, event: ContentEvent) -> None:
        if not isinstance(event, BlobAdded) or event.is_hidden:
            return
        for image, login in [one for one in self._downloads if one[0].digest == event.digest]:
            requested_at_ms = self._downloads.pop((image, login))
            if self._cluster_ms() - requested_at_ms < MAX_COMMIT_MS:
                self._grant(image, login, requested_at_ms)

    def earned(self, image: Reference, login: LoginIdentity) -> None:
        """Record that the registry has accepted a login in a pull that the mirror has started."""
        self._grant(image, login.grant_key, self._cluster_ms())

    def _grant(self, image: Reference, login: str, at_ms: int) -> None:
        if hashed := self._hashes.known(login):
            self._publish(image, hashed, at_ms)
        else:
            self._unhashed[image, login] = at_ms
            self._has_unhashed.unpark()

    def _renew(self, image: Reference, hashed: str) -> None:
        if self._facts.known(_key(image, hashed)):
            self._publish(image, hashed, self._cluster_ms())

    def _publish(self, image: Reference, hashed: str, at_ms: int) -> None:
        if (key := _key(image, hashed)) not in self._known(image)[-FRESH_GRANTS:]:
            self._facts.publish(key, Fact(max(at_ms, (self._facts.known(key) or Fact(0)).version)))
            self._facts.publish(_any_key(image), Fact(_BY_A_LOGIN))

    def _known(self, image: Reference) -> list[FactKey]:
        """Return the grants that this node has stored, oldest first."""
        keys = (key for key, _ in self._facts.shared(topic_of(image)) if key.kind is FactKind.GRANTED)
        others = {_any_key(image), _unseen_key(image)}
        return [key for key in keys if key not in others]

    async def has_grant(self, image: Reference, login: LoginIdentity) -> bool:
        if (image, login.grant_key) in self._unhashed:
            return True
        if not login.can_have_grants:
            return False
        for key in dict.fromkeys((login.grant_key, login.key)):
            if (hashed := await self._hashes.of(key)) and await self._exists(_key(image, hashed)):
                return True
        return False

    def knows_any(self, image: Reference) -> bool:
        """Return whether this node knows that some login has a grant. No peer is asked."""
        return bool(self._known(image))

    async def has_any(self, image: Reference) -> bool:
        if self.knows_any(image):
            return True
        fact = await self._facts.lookup(_any_key(image))
        return fact is not None and (
            fact.version >= _BY_A_LOGIN or not await self._exists(_unseen_key(image))
        )

    async def _exists(self, key: FactKey) -> bool:
        return (self._facts.known(key) or await self._facts.lookup(key)) is not None


def _unseen_key(image: Reference) -> FactKey:
    """Return the key of the grant that release 0.10.0 gives a pull without a secret, which is ignored."""
    return _key(image, NO_LOGIN.key)


def _any_key(image: Reference) -> FactKey:
    return FactKey(FactKind.GRANTED, topic_of(image))


def _key(image: Reference, hashed: str) -> FactKey:
    # With the image in the hash, nobody can turn this grant into one for another image.
    return FactKey(FactKind.GRANTED, f"{topic_of(image)} at {Digest.of(f'{image} {hashed}'.encode())}")
