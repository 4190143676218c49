"""A prefetch with a pull secret: one node pulls the image with the login, and the others copy it from peers.

The login never leaves the first node. The others send nothing to the registry or to their own mirror, so no
copy counts as a pull without a login. No node keeps the image under its name, which any pod could run.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.interfaces.content import (
    ContentStoreUnavailableError,
)
from spegel_gossip.interfaces.pulling import (
    CopyProgress,
    LoginPuller,
    PrefetchStore,
    PullFailedError,
    PullLogin,
    PullProblem,
)
from spegel_gossip.interfaces.routing import NoHolderError
from spegel_gossip.interfaces.spares import CopyStalledError, Image
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import Platform, parse_manifest_untrusted
from spegel_gossip.oci.platforms import choose
from spegel_gossip.oci.reference import Reference
from spegel_gossip.oci.wholeness import MAX_DEPTH


@dataclass(frozen=True, slots=True, kw_only=True)
class PrivateImages:
    """`pull` and `copy` raise `PullFailedError`."""

    puller: LoginPuller
    copies: PrefetchStore
    platform: Platform
    wall_clock: Callable[[], float]
    is_paused: Callable[[], bool]

    async def pull(self, image: Reference, logins: Sequence[PullLogin]) -> Digest:
        """Pull an image, and return the digest of its root."""
        name = _stored_name(image)
        with self._as_pull():
            pull = partial(self._try_logins, image, logins)
            return await self.copies.pull_unnamed(name, pull, self.describe)

    async def _try_logins(self, image: Reference, logins: Sequence[PullLogin]) -> None:
        """Try each login after any error, as the kubelet does."""
        errors: list[PullFailedError] = []
        for login in logins:
            try:
                return await self.puller.pull(image, login)
            except PullFailedError as exc:
                errors.append(exc)
        # A login that the registry has accepted got further than the others.
        raise min(errors, key=lambda error: error.problem is PullProblem.UNAUTHORISED)

    async def copy(self, image: Reference, root: Digest, progress: CopyProgress) -> str:
        """Copy an image from peers. Return a remark for the operator, or an empty string."""
        name = _stored_name(image)
        with self._as_pull():
            if await self.copies.has_pulled(name, root):
                return ""
            try:
                obstacle = await self.copies.add(await self.describe(name, root), progress)
            except CopyStalledError as exc:
                raise PullFailedError(
                    PullProblem.FAILED,
                    f"{exc}, which the first node may have only unpacked: "
                    "prefetch again from this node (--node)",
                ) from None
        return obstacle and f"a pod's pull will unpack it, because {obstacle}"

    @contextmanager
    def _as_pull(self) -> Iterator[None]:
        if self.is_paused():
            raise PullFailedError(PullProblem.FAILED, "the mirror is paused: run `spegel-gossip resume`")
        try:
            yield
        except PullFailedError:
            raise
        except SpegelGossipError as exc:
            is_unavailable = isinstance(exc, ContentStoreUnavailableError)
            problem = PullProblem.UNAVAILABLE if is_unavailable else PullProblem.FAILED
            raise PullFailedError(problem, str(exc)) from exc

    async def describe(self, name: Reference, root: Digest) -> Image:
        """Follow the manifests from the root to this node's platform."""
        digest, manifests = root, list[Descriptor]()
        while len(manifests) <= MAX_DEPTH:
            try:
                content = await self.copies.read_manifest(name, digest)
            except NoHolderError:
                if not manifests:
                    raise
                raise PullFailedError(
                    PullProblem.UNSUPPORTED,
                    f"no node has the image for {self.platform}: prefetch it again from this node (--node)",
                ) from None
            manifest = parse_manifest_untrusted(content)
            manifests.append(Descriptor(digest, len(content), manifest.media_type))
            if manifest.config is not None:
                parts, now = manifest.children, self.wall_clock()
                return Image(name=name, manifests=tuple(manifests), parts=parts, updated_at=now)
            unlabelled = (entry for entry in manifest.manifests if entry.platform is None)
            if (entry := choose(manifest.manifests, self.platform) or next(unlabelled, None)) is None:
                break
            digest = entry.descriptor.digest
        raise PullFailedError(PullProblem.UNSUPPORTED, f"{name} has no image for {self.platform}")


def _stored_name(image: Reference) -> Reference:
    """CRI drops the tag of a name that also has a digest."""
    return image if image.digest is None else replace(image, tag=None)
