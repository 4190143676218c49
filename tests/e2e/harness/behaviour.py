"""One containerd with no mirror, and a server that shows what it sends and chooses what it gets."""

import itertools
import ssl
from contextlib import closing
from functools import partial

import pytest
import trio

from integration.net.wire.certificates import Authority
from lab import images
from lab.front import Front
from lab.registry import HOST
from spegel_gossip.interfaces.pulling import PullFailedError, PullLogin
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes.login import LoginIdentity
from spegel_gossip.probes.results import Contact, ProbeOutcome, ProbeResult
from spegel_gossip.resolving.testpull.direct import DirectTester
from spegel_gossip.resolving.testpull.results import FailedHost
from spegel_gossip.stores.containerd.config import ContainerdConfig
from spegel_gossip.stores.containerd.error_chain import read_error
from spegel_gossip.stores.containerd.link import ContainerdLink
from spegel_gossip.stores.containerd.puller import ContainerdPuller
from spegel_gossip.stores.containerd.service import ContainerdService

LOGIN = LoginIdentity("key", PullLogin("user", "password"))
CHALLENGE = 401, {"WWW-Authenticate": 'Basic realm="lab"'}
_seeds = itertools.count(61_000)


class Scene:
    def __init__(self, lab, stack, directory):
        self.lab, self.node, self._stack, self._directory = lab, lab.nodes[0], stack, directory
        self.front = self.serve()
        self.image = images.image(seed := next(_seeds))
        lab.registry.push(self.image, f"team/app{seed}", "v1")
        self.name = Reference.parse(f"{HOST}/team/app{seed}:v1")
        self.config = ContainerdConfig(address=self.node.containerd.socket)

    def serve(self, tls=None):
        return self._stack.enter_context(closing(Front(self.lab.registry, tls)))

    def serve_with_tls(self):
        files = Authority(self._directory).issue("registry", self.lab.registry.namespace.address)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(files.certificate, files.key)
        return self.serve(context), files.authority

    def route(self, *urls):
        hosts = "".join(f'[host."{url}"]\n' for url in urls[:-1])
        (self.node.hosts / HOST / "hosts.toml").write_text(f'server = "{urls[-1]}"\n[host]\n{hosts}')

    def service(self):
        return self._stack.enter_context(closing(ContainerdService(self.config)))

    def call(self, function):
        async def run():
            await (link := ContainerdLink(self.config)).connect()
            try:
                return await function(ContainerdPuller(self.config, link))
            finally:
                link.close("the test has ended")

        return trio.run(run)

    def error(self, *urls):
        self.route(*urls)
        with pytest.raises(PullFailedError) as failure:
            self.call(lambda puller: puller.pull(self.name))
        return read_error(failure.value.own_words), failure.value.detail

    def test(self, url=None, *, login=None, contact=Contact.RESPONDED, is_survey=False, **settings):
        """Test a host directly. With a login, the test asks for the real name."""
        endpoint = RegistryEndpoint(f"{url or self.front.url}/v2", **settings)
        failure = ProbeResult(ProbeOutcome.FAILED, "", contact, login=login)
        host = FailedHost(endpoint, failure, [], *[login] * bool(login), is_survey=is_survey)
        name = Reference.parse(f"{endpoint.url.split('/')[2]}/{self.name.repository}:v1")
        tester = partial(DirectTester, state_dir=self._directory, cri_headers=no_headers)
        return self.call(lambda puller: tester(puller).pull(name, host, deadline=trio.current_time() + 60))


async def no_headers(_name):
    return {}


def hang_up(_request):
    raise ConnectionResetError
