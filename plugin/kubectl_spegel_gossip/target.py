"""The cluster, the release and the mirrors that a command acts on."""

import sys
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final

from kubectl_spegel_gossip.kubectl import ForbiddenError, Kubectl, context_names, field_selector
from kubectl_spegel_gossip.output import print_line
from kubectl_spegel_gossip.releases import (
    Mirror,
    Release,
    choose_mirrors,
    choose_release,
    find_releases,
    search_releases,
)
from kubectl_spegel_gossip.session import MAX_ATTEMPTS

SAMPLE_SIZE: Final = 20
"""The pods that are listed for a command that any mirror can run. If too few are ready, all are listed."""


@dataclass(frozen=True)
class Target:
    """The values of the flags in `options`, and what they select. Nothing is looked up until it is needed."""

    kubeconfig: str | None = None
    context: str | None = None
    namespace: str | None = None
    release_name: str | None = None
    node: str | None = None

    needs_all_mirrors: bool = False
    """Whether the command is about every mirror's pod, although one mirror runs it."""

    def again(self) -> Target:
        """Return a target that looks up the pods anew, in the same context and release."""
        return replace(
            self,
            context=self.kubectl.server and self.kubectl.context,
            release_name=self.release_name or str(self.release),
        )

    def on_node(self, node: str | None) -> Target:
        """Return a target for one mirror, or for any, in any namespace. It needs no second login."""
        return self._share_login(replace(self, namespace=None, node=node))

    def with_all_mirrors(self) -> Target:
        return self if self.needs_all_mirrors else self._share_login(replace(self, needs_all_mirrors=True))

    def _share_login(self, target: Target) -> Target:
        vars(target)["kubectl"] = self.kubectl
        return target

    @cached_property
    def kubectl(self) -> Kubectl:
        return Kubectl.from_kubeconfig(kubeconfig=self.kubeconfig, context=self.context)

    @property
    def _searched_namespace(self) -> str | None:
        return self.namespace or (self.release_name or "").rpartition("/")[0] or None

    @cached_property
    def releases(self) -> list[Release]:
        """With only a few of their pods if that is enough, because a thousand pods take seconds to list."""
        if not self.needs_all_mirrors:
            found = self._with_pods_on(self.node) if self.node else self._with_some_pods()
            if found:
                return found
        return find_releases(self.kubectl, self._searched_namespace)

    def _with_pods_on(self, node: str) -> list[Release] | None:
        with suppress(ForbiddenError):
            on_node = field_selector("spec.nodeName", node)
            found = search_releases(self.kubectl, self._searched_namespace, on_node)
            if any(one.mirror_on(node) for one in found if self._may_mean(one)):
                return found
        return None

    def _with_some_pods(self) -> list[Release] | None:
        found = find_releases(self.kubectl, self._searched_namespace, limit=SAMPLE_SIZE)
        for release in filter(self._may_mean, found):
            if release.is_sample and sum(mirror.is_ready for mirror in release.mirrors) < MAX_ATTEMPTS:
                return None
        return found

    def _may_mean(self, release: Release) -> bool:
        return self.release_name is None or release.is_called(self.release_name)

    @cached_property
    def release(self) -> Release:
        return choose_release(self.releases, name=self.release_name, node=self.node)

    @cached_property
    def mirrors(self) -> list[Mirror]:
        return choose_mirrors(self.kubectl, self.release, self.node)

    def own_mirror(self) -> Mirror | None:
        """Return the mirror on `node`, even if it is not running."""
        node = self.node or ""
        # If no release serves the node, it does not matter which one is meant.
        if not any(release.mirror_on(node) for release in self.releases):
            return None
        return self.release.mirror_on(node)

    def one_mirror(self) -> list[Mirror]:
        """Choose the mirror for a command whose output is about one node, but does not name it."""
        if self.node is None and sys.stderr.isatty():
            print_line(f"on node {self.mirrors[0].node}; --node chooses another", err=True)
        return self.mirrors[:1]

    def context_names(self) -> list[str]:
        return context_names(self.kubeconfig)

    def pod_names(self) -> list[str]:
        return self.kubectl.names("pods", namespace=self.namespace or self.kubectl.default_namespace)
