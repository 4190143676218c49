"""The settings of the port for builds inside pods."""

from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Network

from spegel_gossip.admission.pods import ListedRepositories
from spegel_gossip.config import setting, values
from spegel_gossip.config.values import Store
from spegel_gossip.errors import ConfigError
from spegel_gossip.swim.address import Address


@dataclass(frozen=True, kw_only=True)
class PodSettings:
    pod_images: tuple[ListedRepositories, ...] = setting.define(
        "pod-image",
        values.each(ListedRepositories.parse),
        "REGISTRY/REGEX",
        "Serve the public images of these repositories to builds inside pods, such as "
        r"`docker\.io/library/`. REGISTRY is one registry's name, and REGEX must match the start of the "
        "repository. The mirror downloads an image that the cluster lacks, and stores it within "
        "`--spare-budget`.",
        default=(),
        is_many=True,
        default_text="builds inside pods are not served",
    )
    pod_clients: tuple[IPv4Network | IPv6Network, ...] = setting.define(
        "pod-client",
        values.each(values.parse_network),
        "CIDR",
        "An address range of the cluster's pods, which `--pod-image` requires. The mirror serves these "
        "addresses and those of the nodes, and refuses any other client.",
        default=(),
        is_many=True,
    )
    pod_listen: Address = setting.define(
        "pod-listen",
        values.parse_listen_address,
        "ADDRESS:PORT",
        "Address on which the mirror serves the images of `--pod-image`, in plain HTTP.",
        default=Address("127.0.0.1", 21504),
    )

    def _check_pods(self, store: Store) -> None:
        if self.pod_images and not self.pod_clients:
            raise ConfigError(
                "--pod-image needs --pod-client, because the mirror cannot tell pods from other machines",
                remedy="add the address range of the cluster's pods, such as --pod-client 10.244.0.0/16",
            )
        if self.pod_images and store is not Store.CONTAINERD:
            raise ConfigError("--pod-image needs --store containerd", remedy="remove it on this node")
