"""Probe results, and a resolver whose registry and containerd respond as a test says."""

from dataclasses import replace

import trio

from fakes.lone_resolver import ROOT, LoneResolver
from spegel_gossip.ledger.attempts import RETRY_AFTER
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference, pinned
from spegel_gossip.oci.resolve_policy import ResolvePolicies
from spegel_gossip.oci.tag_policy import TagPolicies
from spegel_gossip.probes.all_hosts import combine_hosts
from spegel_gossip.probes.login import NO_LOGIN
from spegel_gossip.probes.results import (
    PROBE_PATIENCE,
    Contact,
    GuestAnswer,
    Opinion,
    ProbeKind,
    ProbeOutcome,
    ProbeResult,
    ResolveStep,
)
from spegel_gossip.resolving.config import RegistryConfig
from spegel_gossip.resolving.outages.survey_queue import SurveyRequest

REGISTRY = "registry.test"
APP, WEB = (Reference(REGISTRY, one, "v1", None) for one in ("app", "web"))
SERVER = RegistryEndpoint(f"https://{REGISTRY}/v2")
CACHE = RegistryEndpoint("https://cache.test/v2", is_cache=True)


def changed(result, **changes):
    """Return the result of a probe of one host, with some of that host's fields replaced."""
    return combine_hosts([replace(result, server=None, hosts=(), **changes)], has_cache=False)


def behind(cache, server=None):
    """Return the result of a probe that has asked a cache, and then perhaps the registry."""
    hosts = [*changed(cache, endpoint=CACHE).hosts, *(server.hosts if server else ())]
    return combine_hosts(hosts, has_cache=True)


A_MOMENT = 0.001
DROP_NOTICED_AFTER = 4
KUBELET_BACK_OFF = RETRY_AFTER + 1

FOUND = changed(
    ProbeResult(ProbeOutcome.FOUND, "scripted", Contact.COMPLETED, SERVER, ResolveStep.DONE, status=200)
)
DENIED = changed(FOUND, outcome=ProbeOutcome.DENIED, status=401)
NOT_FOUND = changed(FOUND, outcome=ProbeOutcome.NOT_FOUND, status=404)
THROTTLED = changed(FOUND, outcome=ProbeOutcome.THROTTLED, status=429)
REFUSED = changed(ProbeResult(ProbeOutcome.FAILED, "scripted", Contact.NONE, SERVER))
DROPPED = changed(REFUSED, outcome=ProbeOutcome.UNREACHABLE, step_seconds=DROP_NOTICED_AFTER)
ERROR = changed(REFUSED, contact=Contact.CONNECTED, step=ResolveStep.REQUEST, status=503)
NO_ROUTE = changed(ERROR, status=404)
BAD_CERTIFICATE = changed(ERROR, outcome=ProbeOutcome.INCONCLUSIVE, status=0, has_bad_certificate=True)
SILENT = changed(ERROR, status=0, is_silent=True, step_seconds=PROBE_PATIENCE)
STALLED = changed(SILENT, is_pending=True)
TOKEN_ERROR = changed(ERROR, contact=Contact.RESPONDED, step=ResolveStep.TOKEN)
MANIFEST_ERROR = changed(TOKEN_ERROR, step=ResolveStep.MANIFEST)

_PASSED_CHECKS = {
    ProbeKind.CONNECT: changed(ERROR, outcome=ProbeOutcome.INCONCLUSIVE, status=0),
    ProbeKind.PING: changed(DENIED, contact=Contact.RESPONDED, step=ResolveStep.TOKEN),
    ProbeKind.TOKEN: changed(DENIED, contact=Contact.RESPONDED, step=ResolveStep.MANIFEST),
}


class ScriptedNode(LoneResolver):
    """A request takes the `step_seconds` of its result. A check passes if the result is from a later step."""

    def __init__(self, nursery, *, policy="fallback", tag_policies=(), filters=(), is_reached=True):
        config = RegistryConfig(
            resolve_policies=ResolvePolicies.parse([f".*={policy}"]),
            tag_policies=TagPolicies.parse(tag_policies),
        )
        self.containerd = ScriptedContainerd()
        super().__init__(
            config,
            probe=self._probe,
            endpoints_of=self._endpoints_of,
            second_opinion=self.containerd.second_opinion,
            logins=self.containerd,
            filters=filters,
        )
        self.result, self.by_repository, self.endpoints, self.sent = DENIED, {}, [SERVER], []
        self.by_name = {}
        self.downloads = iter(())
        """The results of the next probes that download a manifest. Later ones get `result`."""
        self.catalog, self.upstreams = self.parts.catalog, self.parts.upstreams
        self.probes, self.facts = self.upstreams.probes, self.catalog.facts
        if is_reached:
            self.probes.contacts.record(REGISTRY, DENIED)
        nursery.start_soon(self.resolver.run)

    async def _endpoints_of(self, _registry):
        return self.endpoints

    async def _probe(self, name, kind, *, on_progress=None, skips_caches=False, **_):
        self.sent.append(kind)
        result = self.result if kind.is_check else self.by_repository.get(name.repository, self.result)
        if kind is ProbeKind.RESOLVE:
            result = self.by_name.get(name, result)
        if skips_caches:
            result = changed(result.server or REFUSED)
        if kind is ProbeKind.MANIFEST:
            result = next(self.downloads, result)
        if kind.is_check and result.step >= _PASSED_CHECKS[kind].step:
            result = changed(_PASSED_CHECKS[kind], round_trip=result.round_trip)
        if on_progress and result.step_seconds:
            waiting = result if result.outcome.is_failure else SILENT
            on_progress(changed(waiting, status=0, is_silent=True, is_pending=True))
        await trio.sleep(result.step_seconds or A_MOMENT)
        return result

    async def observe(self, result, name=APP, kind=ProbeKind.RESOLVE, *, is_awaited=True):
        """Run one probe to its end."""
        self.result = result
        run = self.probes.start(name, kind)
        run.is_awaited = is_awaited
        await run.done.wait()
        await trio.sleep(A_MOMENT)
        return run

    def survey(self, name=APP, *, asks_for_image=False, follows_pull=False):
        self.upstreams.surveyor.request(
            SurveyRequest(
                image=pinned(name, ROOT),
                stored_at_ms=self.catalog.cluster_ms(),
                asks_for_image=asks_for_image,
                follows_pull=follows_pull,
                is_stored=lambda: True,
            )
        )

    async def attempts(self, count, name=APP, *, is_pulled=True, **options):
        """Try to pull a held image as the kubelet would. Return which attempts the cluster has resolved."""
        if is_pulled:
            self.hold(name)
        served = []
        for _ in range(count):
            served.append(await self.is_resolved_by_cluster(name, **options))
            await trio.sleep(KUBELET_BACK_OFF)
        return served


class ScriptedContainerd:
    def __init__(self):
        self.opinions = []
        """The results of the next test pulls. After those, test pulls fail as the probe did."""
        self.tests, self.test_seconds = 0, A_MOMENT
        self.login, self.login_result, self.tested_logins, self.accepted_logins = NO_LOGIN, FOUND, [], []
        self.guest_outcome, self.asked_as_guest = ProbeOutcome.FAILED, []
        self.working_logins, self.repeated_logins = set(), []

    async def second_opinion(self, _name, failure):
        self.tests += 1
        await trio.sleep(self.test_seconds)
        return self.opinions.pop(0) if self.opinions else Opinion.like(failure)

    async def own_login(self, _registry):
        return self.login

    async def host_key(self, _name):
        return self.login.host_key

    async def probe(self, _name, repeats, _on_progress):
        self.tested_logins.append(repeats.login)
        await trio.sleep(A_MOMENT)
        return changed(self.login_result, login=repeats.login)

    async def ask_as_guest(self, image, _untested):
        self.asked_as_guest.append(image)
        await trio.sleep(A_MOMENT)
        return GuestAnswer(self.guest_outcome)

    async def pull_again(self, _image, login):
        self.repeated_logins.append(login)
        await trio.sleep(A_MOMENT)
        return login in self.working_logins

    def accepted(self, _registry, login_key):
        self.accepted_logins.append(login_key)
