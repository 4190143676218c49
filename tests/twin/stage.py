"""One story's world: its servers, its files on the nodes, its faults, and what the cluster holds."""

import time
from contextlib import ExitStack, suppress
from dataclasses import replace

from lab import images
from lab.kubelet import pull
from lab.process import wait_until
from spegel_gossip.resolving.outages.survey_queue import SURVEY_SPACING
from spegel_gossip.resolving.outages.survey_turn import WATCH_INTERVAL
from twin.attempt import Situation
from twin.hosts_files import files_of
from twin.internet import server_context
from twin.logins import GUEST, credentials_of
from twin.places import hosts_of, registry_name
from twin.registry import BLOCKED_TAG, LOGINS, REPOSITORY, SLOW_MISS, TAG, Registry
from twin.scenario import DNS_FAULTS, FIREWALL_FAULTS, NETWORK_FAULTS

_AUTHORITIES = {"public": "public", "expired": "public", "node's store": "node"}


def image_id(image):
    return next(blob.digest for blob in image.blobs if blob.media_type == images.CONFIG)


class Stage:
    """Create it before the nodes boot, and enter it for the time of the story."""

    def __init__(self, setup, story, number, twins, internet):
        self.setup, self.story, self.twins, self.internet = setup, story, twins, internet
        self.hosts = hosts_of(story, number)
        self.registry = Registry(story, self.hosts, number)
        self.name = registry_name(story, self.hosts)
        private_ca = twins.authorities["private"].path.read_text()
        self.files = {node: files_of(story, node.name, self.hosts, private_ca) for node in twins.all}
        self.situation = Situation(image_id(self.registry.image))
        self.cleanup = ExitStack()
        self.lasting_blocks = {}
        """The firewall's rules that outlast a pull's faults."""

        self.at_peer = set()
        """The repositories whose images the peer has."""

        self._noted, self._blocked_manifest = 0, ""
        self._blocks = {twins.plain: {}, twins.mirrored: {}}
        self.write_files()
        if story.in_etc_hosts:
            lines = "".join(f"{host.address} {host.name}\n" for host in self.hosts.values() if host.has_name)
            for node in twins.all:
                node.write("/etc/hosts", node.path("/etc/hosts").read_text() + lines)

    def __enter__(self):
        self.internet.registry = self.registry
        for role, host in self.hosts.items():
            trust = self.story.trust if role == "registry" else "public"
            files = self.twins.authorities[_AUTHORITIES.get(trust, "private")].issue(
                role, host.address, hosts=(host.name,), is_expired=trust == "expired"
            )
            asks_client = self.story.has_certificate and role == "registry"
            clients_authority = self.twins.authorities["private"].path if asks_client else None
            self.internet.tls[role] = server_context(files, clients_authority=clients_authority)
            self.serve(host)
        self.set_faults(())
        self._hold()
        return self

    def __exit__(self, *error):
        self.lasting_blocks = {}
        self.set_faults(())
        for node in self.twins.all:
            node.clear()
        self.cleanup.__exit__(*error)

    @property
    def version(self):
        return self.twins.plain.containerd.build.version

    def serve(self, host):
        self.cleanup.enter_context(self.internet.serving(host))

    def write_files(self):
        for node in self.twins.all:
            for name, text in self.files[node].items():
                node.provisioned[f"{node.certs}/{self.name}/{name}"] = text
                node.replace_file(f"{node.certs}/{self.name}/{name}", text)

    def update(self, **changes):
        self.situation = replace(self.situation, **changes)

    def note_served(self, image, secret, node="mirrored"):
        """A pull without credentials counts for nothing here, because a cache may have served it."""
        if credentials := credentials_of(self.setup, self.story, node, secret):
            self.update(served=self.situation.served | {(image, credentials)})

    def note_requests(self):
        opened = {(image_id(image), GUEST) for image in self.registry.served_to_guests}
        self.update(served=self.situation.served | opened)
        self.update(denied=self._denied_to_probes())
        for request in self.registry.requests[self._noted :]:
            self._noted += 1
            if request.repository == REPOSITORY:
                self._note_latest_word(request)
        plain = (one for one in self.registry.requests if one.node == "plain")
        self.update(secrets=frozenset((kind, one.role, one.scheme) for one in plain for kind in one.secrets))

    def _note_latest_word(self, request):
        situation = self.situation
        if request.node == "peer" and request.is_probe and (request.reference, request.status) == (TAG, 200):
            if situation.confirmed != situation.current:
                self.update(outdated=situation.confirmed)
        elif (request.node, request.method) == ("mirrored", "GET") and "/manifests/sha256:" in request.path:
            is_sent = request.status == 200 and not request.met_fault and situation.mirror == "up"
            if request.is_probe and request.status in {403, 412}:
                self._blocked_manifest = request.reference
                self.update(blocked=situation.current)
            elif is_sent and request.reference == self._blocked_manifest:
                self.update(blocked=None)

    def _denied_to_probes(self):
        statuses = {
            one.repository: one.status
            for one in self.registry.requests
            if one.is_probe and one.role in {"registry", "token"}
            if one.status == 403 or (one.step, one.status) == ("name", 200)
        }
        return frozenset(repository for repository, status in statuses.items() if status == 403)

    def set_faults(self, faults, nodes=None):
        broken = {role: "refused" for role, kind in self.story.caches.items() if kind == "dead"}
        for fault in faults:
            is_bypassed = fault.response in DNS_FAULTS and self.story.in_etc_hosts
            if fault.response in NETWORK_FAULTS and not is_bypassed:
                roles = ["cache"] if fault.host == "cache" else ["registry", "token", "cdn"]
                broken |= dict.fromkeys(roles, fault.response)
        blocks = self.lasting_blocks | {
            (self.hosts[role].address, port): fault
            for role, fault in broken.items()
            for port in self.hosts[role].ports
            if fault in FIREWALL_FAULTS
        }
        for node in nodes or self.twins.all:
            outage = tuple(one for one in self.registry.faults_of(node.name) if one.is_outage)
            self.registry.set_faults(faults, node.name)
            self.internet.broken[node.name] = broken
            if self._blocks.get(node, blocks) != blocks:
                self._blocks[node] = blocks
                node.block(blocks)
            if outage and node is self.twins.mirrored:
                self.update(ended_outage=outage, recovered_at=time.monotonic())
                if any(one.response == "DNS timeout" for one in outage):
                    self.update(dns_recovered_at=time.monotonic())

    def _hold(self):
        """Bring the images to the nodes that have them when the story begins."""
        twins, places = self.twins, {pod.repository: pod.at for pod in self.story.pods}
        places |= {REPOSITORY: "peer"} if self.story.is_held else {}
        pulled, secret = set(), self.story.first_login
        for repository, place in places.items():
            name = f"{self.name}/{repository}:{TAG}"
            nodes = {"node": (twins.plain, twins.mirrored), "nowhere": ()}.get(place, (twins.peer,))
            if [node for node in nodes if pull(node, name, LOGINS[secret]).image_id]:
                pulled.add(repository)
                self.note_served(image_id(self.registry.images[repository]), secret, nodes[-1].name)
        if self.story.has_blocked_tag:
            name = f"{self.name}/{REPOSITORY}:{BLOCKED_TAG}"
            if pull(twins.peer, name, LOGINS["right"]).image_id:
                twins.mirrored.wait_holders(name, twins.peer.name)
        self.at_peer = {repository for repository in pulled if places[repository] != "node"}
        for repository in self.at_peer:
            twins.mirrored.wait_holders(f"{self.name}/{repository}:{TAG}", twins.peer.name)
        if REPOSITORY in pulled:
            self.update(at_peer=self.situation.current, confirmed=self.situation.current)
        if pulled:
            self._wait_for_probes()
        if pulled - self.at_peer:
            self.update(ended_at=time.monotonic())

    def _wait_for_probes(self):
        """The probe that follows a pull is the cluster's evidence that probes work. No fault may hit it."""

        def has_probed():
            return any(map(self._ends_probe, self.registry.requests))

        with suppress(TimeoutError):
            wait_until(has_probed, what="a probe", timeout=3 if self.setup.proxy == "required" else 15)
        self.wait_for_silence()

    def wait_for_silence(self):
        count = -1
        while count != (count := len(self.registry.requests)):
            is_slow = "slow to miss" in self.story.caches.values()
            time.sleep(SURVEY_SPACING + WATCH_INTERVAL + 0.2 + 4 * self.story.latency + SLOW_MISS * is_slow)

    def _ends_probe(self, request):
        if not (request.is_probe and request.status and not request.is_at_cache):
            return False
        is_final = request.status != 401 or "authorization" in request.headers or self.story.access == "Basic"
        return is_final if request.step == "name" else request.step == "token" and request.status == 401
