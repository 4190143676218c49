"""The settings that decide which pulls reach the mirror, and who resolves their names."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

from spegel_gossip.config import setting, values
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.reference import DOCKER_HUB
from spegel_gossip.oci.resolve_policy import ResolvePolicies
from spegel_gossip.oci.tag_policy import TagPolicies
from spegel_gossip.pullpath.hosts.values import ConfigPath, RegistryUrl
from spegel_gossip.swim.address import Address


@dataclass(frozen=True, kw_only=True)
class PullSettings:
    mirror_registries: tuple[RegistryUrl, ...] = setting.define(
        "mirror-registry",
        values.each(RegistryUrl.parse),
        "URL",
        "Mirror only this registry, such as `https://ghcr.io`. Repeat the flag to mirror several registries.",
        default=(),
        is_many=True,
        default_text="all registries are mirrored",
    )
    default_registry: str = setting.define(
        "default-registry",
        values.parse_default_registry,
        "HOST",
        "The registry to assume when a request does not name one in its `ns` query parameter.",
        default=DOCKER_HUB,
    )
    registry_filters: tuple[re.Pattern[str], ...] = setting.define(
        "registry-filter",
        values.parse_registry_filters,
        "REGEX",
        "Exclude an image from mirroring if this regular expression matches any part of its name, "
        "`registry/repository[:tag]`.",
        default=(),
        is_many=True,
    )
    resolve_policies: ResolvePolicies = setting.define(
        "resolve-policy",
        ResolvePolicies.parse,
        "REGEX=POLICY",
        "Choose whether the registry or the cluster resolves an image's name to a digest, for names that "
        "match REGEX. With POLICY `fallback`, the cluster resolves a name only if the registry is down, a "
        "public repository is rate-limited, or the image was imported or retagged on a node. `login` is like "
        "`fallback`, but the pod also needs a pull secret with which the registry has already served the "
        "image. With `registry`, only the registry resolves the name. With `cluster`, the cluster resolves "
        "the images that it holds, without checking credentials. The first matching rule applies.",
        default=ResolvePolicies(),
        is_many=True,
        default_text="every image uses the `fallback` policy",
    )
    tag_policies: TagPolicies = setting.define(
        "tag-policy",
        TagPolicies.parse,
        "REGEX=POLICY",
        "Choose whether the cluster may resolve tags that match REGEX without contacting the registry or "
        "checking credentials. POLICY is `never`, `cluster` (whenever the cluster knows the tag) or "
        "`fresh:DURATION` (only if the registry resolved the tag within DURATION, such as `30s`). The "
        "first matching rule applies.",
        default=TagPolicies.parse(()),
        is_many=True,
        default_text="none",
    )
    renew_manifests: bool = setting.switch(
        "renew-manifests",
        "Let one pull every 12 hours download an image's manifests from the registry, so that the registry "
        "does not delete the image as unused. This does not apply to Docker Hub.",
        default=True,
        has_negative=True,
    )
    repository_scope: bool = setting.switch(
        "repository-scope",
        "Serve a blob or manifest only if it is part of a local image from the repository named in the "
        "request.",
    )
    hosts_dir: ConfigPath = setting.define(
        "hosts-dir",
        ConfigPath.parse,
        "DIR",
        "containerd's `config_path`: the directory of its `hosts.toml` files, or a colon-separated list of "
        "directories.",
        default=ConfigPath((Path("/etc/containerd/certs.d"),)),
    )
    mirror_address: Address | None = setting.define(
        "mirror-address",
        values.parse_listen_address,
        "ADDRESS:PORT",
        "The mirror's address in `hosts.toml`. Set this if containerd cannot connect to "
        "`--registry-listen` directly, for example behind a `hostPort`.",
        default=None,
        default_text="the address of `--registry-listen`",
    )
    write_hosts: bool = setting.switch(
        "write-hosts",
        "Add this mirror to containerd's `hosts.toml` files, and add it again if another program "
        "overwrites the files.",
        has_negative=True,
    )
    hosts_link: bool = setting.switch(
        "hosts-link",
        "With `--write-hosts`, also maintain the symbolic link that containerd 2.2 and later need to find "
        "`hosts.toml` if `config_path` has its default value.",
        has_negative=True,
    )
    remove_hosts_on_exit: bool = setting.switch(
        "remove-hosts-on-exit",
        "With `--write-hosts`, remove this mirror from the `hosts.toml` files when the mirror exits.",
        has_negative=True,
    )

    @property
    def content_filter(self) -> ContentFilter:
        return ContentFilter(self.registry_filters, frozenset(url.host for url in self.mirror_registries))
