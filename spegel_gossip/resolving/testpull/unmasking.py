"""Recovers the registry's error for `doctor`, where containerd reports the mirror's advice in its place."""

from contextlib import suppress

from spegel_gossip.interfaces.pulling import ImagePuller, PullFailedError
from spegel_gossip.oci.reference import Reference
from spegel_gossip.pullpath.model import PullPath
from spegel_gossip.resolving.testpull.direct import DirectTester, InexactTestError
from spegel_gossip.stores.containerd.error_chain import Cause, read_error
from spegel_gossip.util.resources import run_in_thread


class UnmaskingPuller:
    """An `ImagePuller` for a digest that no registry has. The second request goes without a login."""

    def __init__(self, path: PullPath, puller: ImagePuller, direct: DirectTester) -> None:
        self._path = path
        self._puller = puller
        self._direct = direct

    async def pull(self, image: Reference) -> None:
        try:
            await self._puller.pull(image)
        except PullFailedError as exc:
            if read_error(exc.own_words).cause is Cause.MESSAGE and self._path.has_transfer_service():
                listed = await run_in_thread(self._path.hosts, image.registry, abandon_on_cancel=True)
                if listed.endpoints:
                    with suppress(InexactTestError):
                        await self._direct.ask(image, listed.endpoints[-1])
            raise
