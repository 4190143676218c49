"""The part of containerd's API that describes its configuration."""

from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace

import grpc

from spegel_gossip.pullpath.containerd_config.configuration import Configuration, read_configuration


@dataclass
class ConfiguredContainerd:
    directory: Path
    """Has config.toml, the hosts directory certs.d, and a file that stands for the socket."""

    release: str = "v2.1.4"
    status: dict | None = field(default_factory=dict)
    exports: dict = field(default_factory=dict)
    deprecated: tuple[str, ...] = ()
    """The keys of the `registry` table that containerd warns of."""

    pull_error: str = ""
    pulls: int = 0

    def start(self, config: str) -> Configuration:
        (self.directory / "config.toml").write_text(config, encoding="utf-8")
        (self.directory / "socket").touch()
        return self.read()

    def read(self) -> Configuration:
        return read_configuration(self, self.directory / "socket", [self.directory / "certs.d"])

    def version(self):
        return self.release

    def cri_config(self):
        return self.status

    def plugin_exports(self, _kind, plugin):
        return self.exports if plugin == "images" else {}

    def deprecations(self):
        return {f"io.containerd.deprecation/cri-registry-{key}" for key in self.deprecated}

    @property
    def cri_images(self):
        return SimpleNamespace(PullImage=self._pull)

    def _pull(self, _request, **_options):
        self.pulls += 1
        failure = grpc.RpcError()
        failure.details = lambda: self.pull_error
        raise failure
