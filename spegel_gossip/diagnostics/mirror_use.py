"""Checks that the container runtime uses the mirror.

An image that was pulled without any request to the mirror proves a bypass. To find the cause, this module
inspects the runtime's configuration and hosts.toml files, and connects to the mirror's port. These checks
also catch common faults before the first pull.

Programs such as Talos and `ctr` pull into CRI's namespace without hosts.toml. So a bypass without a cause is
no fault if CRI itself asks the mirror. A test pull shows whether CRI does, but only if `_default/hosts.toml`
lists the mirror. Without that entry, a mirror in the host's network passes the check if it has received any
request since containerd started.
"""

import socket
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import trio

from spegel_gossip.config import NodeConfig
from spegel_gossip.diagnostics.cover import CoverGap
from spegel_gossip.diagnostics.doctor import docker, machine
from spegel_gossip.diagnostics.host_port import host_port_remedy
from spegel_gossip.ledger.pulls import Bypass, Ledger
from spegel_gossip.pullpath.containerd_config.checks import CRI_NAMESPACE, UNREADABLE, ConfigurationWatcher
from spegel_gossip.pullpath.entries import Entries
from spegel_gossip.pullpath.hosts.checks import BYPASSED, check_mirror_is_first, check_syntax
from spegel_gossip.pullpath.hosts.docker import HOSTS_DIR
from spegel_gossip.pullpath.hosts.document import mirror_url
from spegel_gossip.pullpath.hosts.plan import DEFAULT_FOLDER
from spegel_gossip.pullpath.model import PullPath
from spegel_gossip.swim.address import Address
from spegel_gossip.util.findings import RECHECK_TIMEOUT, Check, Finding, Level, format_names
from spegel_gossip.util.node_files import locate
from spegel_gossip.util.resources import run_in_thread

CHECK_INTERVAL: Final = 30.0

RECHECK_INTERVAL: Final = 5.0
"""Seconds before the first check, and between checks while a problem persists."""

CONNECT_TIMEOUT: Final = 1.2
"""Seconds allowed for a test connection to the mirror's port, enough for one retransmitted SYN."""


class MirrorUse:
    def __init__(
        self,
        config: NodeConfig,
        configuration: ConfigurationWatcher,
        path: PullPath,
        pulls: Ledger,
        *,
        is_paused: Callable[[], bool],
        test_cri: Callable[[], Awaitable[bool | None]],
    ) -> None:
        """`test_cri` finds out with a pull whether CRI asks the mirror, and returns None if it cannot."""
        self._test_cri = test_cri
        self._is_paused = is_paused
        self._config = config
        self._configuration = configuration
        self.may_discard = configuration.may_discard
        self._path = path
        self._entries = Entries(path, is_written=config.write_hosts)
        self._path_findings: list[Finding] = []
        self._pulls = pulls
        self._is_docker = config.containerd_namespace == docker.NAMESPACE
        self._is_cri = config.containerd_namespace == CRI_NAMESPACE
        self._runtime = "Docker" if self._is_docker else "containerd"
        self._problems: list[Finding] = []
        self._explained: set[Bypass] = set()
        """Bypasses with a known cause, such as a broken hosts.toml. `doctor` reports only the cause."""

        self._confirmed: set[str] = set()
        """The registries for which `doctor` reports a bypass, because `_examine` found no harmless cause."""

        self._limiter = trio.CapacityLimiter(1)

    async def run(self) -> None:
        await trio.sleep(RECHECK_INTERVAL)
        while True:
            await self._find_problems()
            # Each test leaves an error in containerd's log, so only `doctor` repeats it.
            await self._examine([one for one in self._unexplained() if one not in self._faults()])
            await trio.sleep(RECHECK_INTERVAL if self._problems else CHECK_INTERVAL)

    async def refresh(self) -> None:
        await self._find_problems()
        with trio.move_on_after(RECHECK_TIMEOUT):
            await self._examine(self._unexplained())

    async def _examine(self, bypasses: Sequence[Bypass]) -> None:
        """Tell the bypasses of other programs, and those whose cause has gone, from a fault of CRI."""
        listed = [one for one in bypasses if await self._lists_mirror_first(one.name.registry)]
        harmless = listed if listed and await self._is_asked_by_cri() else []
        self._explained.update(harmless)
        self._confirmed.update(one.name.registry for one in bypasses)
        self._confirmed.difference_update(one.name.registry for one in harmless)
        self._confirmed.intersection_update(one.name.registry for one in self._unexplained())

    async def _lists_mirror_first(self, registry: str) -> bool:
        return await run_in_thread(self._path.lists_mirror_first, registry, limiter=self._limiter)

    async def _is_asked_by_cri(self) -> bool:
        can_test = not self._is_paused() and await self._lists_mirror_first(DEFAULT_FOLDER)
        if can_test and (is_asked := await self._test_cri()) is not None:
            return is_asked
        # A hostPort can break after a request, and the mirror cannot connect to it as containerd does.
        return self._pulls.has_current_requests and self._config.mirror == self._config.registry_listen

    async def _find_problems(self) -> None:
        bypasses = self._pulls.bypasses(trio.current_time())
        self._explained.intersection_update(bypasses)
        self._path_findings = await run_in_thread(self._check_path, limiter=self._limiter)
        self._problems = await run_in_thread(
            self._inspect,
            [bypass.name.registry for bypass in bypasses if not self._is_withdrawn()],
            limiter=self._limiter,
        )
        if self._problems or self._configuration_problem():
            self._explained.update(bypasses)

    def findings(self) -> Iterator[Finding]:
        yield from self._configuration_findings()
        yield from self._problems
        yield from self._path_findings
        if faults := self._faults():
            yield self._bypass_finding(faults)
        if self._pulls.has_requests and not self._is_withdrawn():
            yield Check.HOSTS_READ.ok(f"{self._runtime} pulls through the mirror")
        if names := [str(pull.name) for pull in self._pulls.stalled(trio.current_time())]:
            yield Check.IMAGE.warn(
                f"the pull of {format_names(names)} failed or stalled",
                f"run `spegel-gossip doctor {names[0]}` to find out why the pull did not finish",
                cause="an image pull failed or stalled",
            )

    async def bypass_cause(self, registry: str) -> Finding | None:
        """Return the known problem, if any, that makes the runtime bypass the mirror for a registry."""
        if self._is_withdrawn():
            return self._configuration_problem()
        found = self._configuration_problem() or await run_in_thread(
            lambda: self._check_node() or self._check_files(registry), limiter=self._limiter
        )
        faults = [bypass for bypass in self._faults() if bypass.name.registry == registry]
        return found or (self._bypass_finding(faults) if faults else None)

    async def cover_gaps(self) -> dict[str, list[CoverGap]]:
        """Return what keeps this node's pods from outage cover, by registry or `DEFAULT_FOLDER`."""
        gaps = {}
        for registry in await run_in_thread(self._path.configured_registries, limiter=self._limiter):
            knows_hosts = await run_in_thread(self._path.knows_hosts, registry, limiter=self._limiter)
            applies = {
                CoverGap.BYPASS: await self.bypass_cause(registry) is not None,
                CoverGap.UNDETECTED: not knows_hosts,
                CoverGap.NO_KEY: await self._entries.lacks_key(registry),
            }
            gaps[registry] = [gap for gap in applies if applies[gap]]
        return gaps

    def _is_withdrawn(self) -> bool:
        """Return whether a pause has removed the mirror from hosts.toml."""
        return self._config.write_hosts and self._is_paused()

    def _configuration_findings(self) -> Iterator[Finding]:
        """Yield what containerd's configuration predicts, unless its requests show otherwise."""
        if not self._is_cri or (configuration := self._configuration.latest()) is None:
            return
        is_asked = self._pulls.has_current_requests and not self._pulls.bypasses(trio.current_time())
        for finding in self._configuration.findings():
            if finding.cause == UNREADABLE and self._config.write_hosts and self._pulls.has_requests:
                continue  # containerd reads the files that the mirror writes.
            if finding.cause == BYPASSED and is_asked and configuration.reported is None:
                # The files have changed since containerd's start, or it was started with others.
                yield replace(
                    finding,
                    level=Level.WARN,
                    summary=f"pulls have reached the mirror, but according to its files, {finding.summary}",
                    cause="containerd may bypass the mirror after a restart",
                )
            else:
                yield finding

    def _configuration_problem(self) -> Finding | None:
        for finding in self._configuration_findings():
            if finding.check is Check.HOSTS_READ and finding.level is Level.FAIL:
                return finding
        return None

    def _unexplained(self) -> list[Bypass]:
        if self._problems or self._configuration_problem():
            return []
        return [
            bypass for bypass in self._pulls.bypasses(trio.current_time()) if bypass not in self._explained
        ]

    def _faults(self) -> list[Bypass]:
        return [bypass for bypass in self._unexplained() if bypass.name.registry in self._confirmed]

    def _bypass_finding(self, bypasses: Sequence[Bypass]) -> Finding:
        if self._is_docker:
            remedy = f"check the files in {HOSTS_DIR}, and search dockerd's log for hosts.toml errors"
        else:
            remedy = self._configuration.bypass_remedy()
            if self._config.is_behind_host_port:
                remedy = f"{host_port_remedy(self._config)}; if it is served, {remedy}"
            elif self._config.mirror != self._config.registry_listen:
                remedy += f"; check that this node can connect to the mirror at {self._config.mirror}"
            remedy += "; `ctr` uses the mirror only as `ctr images pull --hosts-dir`"
        return Check.HOSTS_READ.fail(
            f"{self._runtime} is bypassing the mirror: it pulled "
            f"{format_names([str(bypass.name) for bypass in bypasses])} without any request to the mirror",
            f"{remedy}. This check passes again once an image is pulled through the mirror",
            age=trio.current_time() - bypasses[0].pulled_at,
            cause=BYPASSED,
        )

    # The methods below block.

    def _check_path(self) -> list[Finding]:
        return [
            *self._path.findings(),
            *self._entries.findings(),
            *machine.other_clients(self._config.mirror),
        ]

    def _inspect(self, bypassed: Sequence[str]) -> list[Finding]:
        if (found := self._check_node() or self._check_files()) is not None:
            return [found]
        problems = list(filter(None, map(self._check_files, bypassed)))
        if self._config.write_hosts or self._config.mirror_registries:
            return problems
        # The operator maintains the files, and may have left these registries out on purpose.
        advice = "; if this is intended, list the mirrored registries with --mirror-registry"
        return [replace(problem, level=Level.WARN, remedy=problem.remedy + advice) for problem in problems]

    def _check_node(self) -> Finding | None:
        """Return a problem that makes the runtime bypass the mirror for all registries, or None.

        The runtime's configuration is not checked if it has asked the mirror since its start.
        """
        config = self._config
        if (closed := check_port(config.registry_listen)) is not None:
            return closed
        if self._pulls.has_current_requests:
            return None
        if self._is_docker:
            written = config.hosts_dir.directories if config.write_hosts else ()
            return docker.check(written, has_images=bool(self._pulls.images))
        return self._configuration.check_has_mirrors() if self._is_cri and not config.write_hosts else None

    def _check_files(self, registry: str = "") -> Finding | None:
        directories, mirror = self._directories(), self._config.mirror
        configuration = self._configuration.latest() if self._is_cri else None
        release = None if configuration is None else configuration.release
        found = check_syntax(
            directories or self._path.visible_directories(), mirror, registry, release=release
        )
        # With --write-hosts, the hosts-written check covers the files in general.
        if found is None and (registry or not self._config.write_hosts):
            found = check_mirror_is_first(directories, mirror, registry, is_written=self._config.write_hosts)
        return found

    def _directories(self) -> Sequence[Path]:
        """Return the directories in which the runtime looks for hosts.toml. Empty if they are unknown."""
        if self._is_docker:
            return [HOSTS_DIR]
        return [*filter(None, map(locate, self._configuration.directories))] if self._is_cri else ()


def check_port(listener: Address) -> Finding | None:
    """Return a failure if this node cannot connect to the mirror's port. This call blocks."""
    url = urlsplit(mirror_url(listener))
    try:
        socket.create_connection((url.hostname, listener.port), CONNECT_TIMEOUT).close()
    except OSError as exc:
        failure = Check.HOSTS_READ.fail(
            f"the mirror listens on {url.netloc}, but connections from this node fail "
            f"({(exc.strerror or str(exc)).lower()})",
            f"allow TCP {listener.port} on the loopback interface in this node's firewall",
            cause="the node's firewall blocks the mirror's port",
        )
        return replace(failure, hides=(Check.REGISTRY,))
    return None
