"""Explains a registry certificate whose CA the mirror does not know.

Either containerd lacks the CA too, and pulls fail, or only the mirror cannot see it. The remedies differ, so
a test pull of a digest that does not exist asks containerd which it is.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

import trio

from spegel_gossip.diagnostics.doctor.causes import image_cause
from spegel_gossip.interfaces.pulling import ImagePuller, PullFailedError, PullProblem
from spegel_gossip.ledger.pulls import Ledger
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference, pinned
from spegel_gossip.pullpath.hosts.checks import file_created_by_mirror
from spegel_gossip.pullpath.model import PullPath
from spegel_gossip.util.findings import RECHECK_INTERVAL, RECHECK_TIMEOUT, Check, Finding, ImageCause
from spegel_gossip.util.node_files import NODE_ROOT, is_in_pod, locate
from spegel_gossip.util.resources import run_in_thread

MAX_REGISTRIES: Final = 4

_ABSENT: Final = Digest.of(b"a test of the registry's certificate")


async def is_trusted_by_containerd(puller: ImagePuller, name: Reference) -> bool | None:
    """Return whether containerd knows the CA of an image's registry, or None if the test does not tell."""
    try:
        await puller.pull(pinned(name, _ABSENT))
    except PullFailedError as exc:
        if "unknown authority" in exc.detail:
            return False
        if exc.status or exc.problem in {PullProblem.UNKNOWN_IMAGE, PullProblem.UNAUTHORISED}:
            return True
    return None


def explain_unknown_issuer(path: PullPath, registry: str, *, is_trusted: bool | None) -> ImageCause:
    """`is_trusted` is the result of `is_trusted_by_containerd`. This call blocks."""
    trust = "add the CA to the node's system store and restart containerd, or set `ca` in its hosts.toml"
    if file := file_created_by_mirror(path.visible_directories(), registry):
        trust = f"if a script writes that file only when it is missing, have it overwrite it; else {trust}"
    return image_cause(
        {True: "ca-only-on-node", False: "unknown-ca", None: "untested"}[is_trusted],
        registry=registry,
        file=f"; containerd reads {file}, which the mirror created" if file else "",
        trust=trust,
        show=_show_to_mirror(path, registry),
    )


def _show_to_mirror(path: PullPath, registry: str) -> str:
    if not is_in_pod():
        return "give the mirror the SSL_CERT_FILE or SSL_CERT_DIR that containerd has"
    for host in path.hosts(registry).endpoints:
        for file in host.ca_files:
            if locate(Path(file)) is None:
                return (
                    f"mount {file} at {NODE_ROOT}{file} with the chart's extraVolumes and extraVolumeMounts"
                )
    return (
        "mount the node's CA bundle at /etc/ssl/certs/ca-certificates.crt with the chart's extraVolumes and "
        'extraVolumeMounts (see "A private CA" in the manual)'
    )


@dataclass(frozen=True, slots=True)
class _Test:
    finding: Finding | None
    ended_at: float


class CertificateCheck:
    """Reports the registries from which pulls fail because containerd lacks their CA."""

    def __init__(
        self, path: PullPath, puller: ImagePuller, pulls: Ledger, has_unknown_issuer: Callable[[str], bool]
    ) -> None:
        self._path = path
        self._puller = puller
        self._pulls = pulls
        self._has_unknown_issuer = has_unknown_issuer
        self._tests: dict[str, _Test] = {}

    async def refresh(self) -> None:
        suspects = self._suspects()
        self._tests = {registry: test for registry, test in self._tests.items() if registry in suspects}
        with trio.move_on_after(RECHECK_TIMEOUT):
            async with trio.open_nursery() as nursery:
                for name in [*suspects.values()][-MAX_REGISTRIES:]:
                    nursery.start_soon(self._test, name)

    def findings(self) -> Iterator[Finding]:
        for registry, test in self._tests.items():
            if (finding := test.finding) and registry in self._suspects():
                summary = f"{finding.summary} (tested {trio.current_time() - test.ended_at:.0f} s ago)"
                yield replace(finding, summary=summary, cause=f"containerd lacks the CA of {registry}")

    def _suspects(self) -> dict[str, Reference]:
        """Return a recent pull that got no further than its name, for each registry that is in doubt."""
        return {
            pull.name.registry: pull.name
            for pull in self._pulls.unfinished(trio.current_time())
            if pull.root is None and pull.name.digest != _ABSENT
            if self._has_unknown_issuer(pull.name.registry)
        }

    async def _test(self, name: Reference) -> None:
        earlier = self._tests.get(name.registry)
        if earlier and trio.current_time() - earlier.ended_at < RECHECK_INTERVAL:
            return
        finding = None
        if await is_trusted_by_containerd(self._puller, name) is False:
            explain = partial(explain_unknown_issuer, self._path, name.registry, is_trusted=False)
            found = await run_in_thread(explain, abandon_on_cancel=True)
            finding = Check.REGISTRY.warn(found.reason, found.remedy)
        self._tests[name.registry] = _Test(finding, trio.current_time())
