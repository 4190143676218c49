"""Finds out whether a pull has the `Entitlement` that `admission/names.py` demands."""

from dataclasses import dataclass

from spegel_gossip.admission.names import Entitlement, is_entitled
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes.login import LoginIdentity
from spegel_gossip.resolving.grants import Grants
from spegel_gossip.resolving.outages.access import Access


@dataclass(frozen=True, slots=True)
class Entitlements:
    """Every `image` is a repository with a digest."""

    access: Access
    grants: Grants

    async def has(self, entitlement: Entitlement, image: Reference, login: LoginIdentity | None) -> bool:
        """`login` is None if the mirror has not seen the pull's login."""
        is_public_image = await self.access.is_public_image(image)
        return is_entitled(entitlement, is_public_image=is_public_image) or await self.has_grant(
            entitlement, image, login
        )

    async def has_grant(
        self, entitlement: Entitlement, image: Reference, login: LoginIdentity | None
    ) -> bool:
        """Return whether the pull has its entitlement even if the image is not public."""
        if login is None or not is_entitled(entitlement, has_grant=True):
            return False  # No grant would count, so none is looked up.
        return await self.grants.has_grant(image, login)

    async def has_any_grant(self, image: Reference) -> bool:
        return await self.grants.has_any(image) if self.access.asks_peers else self.grants.knows_any(image)
