"""The flags that choose a cluster, a release and a node. They may stand before or after the command."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Final

import click

from kubectl_spegel_gossip.kubectl import Kubectl, context_names
from kubectl_spegel_gossip.output import PROGRAM
from kubectl_spegel_gossip.releases import Mirror, Release, choose_mirrors, choose_release, find_releases

_META_KEY: Final = __name__


@dataclass(frozen=True)
class Target:
    """The values of those flags, and what they select. Nothing is looked up until it is needed."""

    kubeconfig: str | None = None
    context: str | None = None
    namespace: str | None = None
    release_name: str | None = None
    node: str | None = None

    @classmethod
    def of(cls, ctx: click.Context) -> Target:
        return cls(**ctx.meta.get(_META_KEY, {}))

    def again(self) -> Target:
        """Return a target that looks up the pods anew, in the same context and release."""
        return replace(
            self,
            context=self.kubectl.server and self.kubectl.context,
            release_name=self.release_name or str(self.release),
        )

    @cached_property
    def kubectl(self) -> Kubectl:
        return Kubectl.from_kubeconfig(kubeconfig=self.kubeconfig, context=self.context)

    @cached_property
    def releases(self) -> list[Release]:
        named_namespace = (self.release_name or "").rpartition("/")[0]
        return find_releases(self.kubectl, self.namespace or named_namespace or None)

    @cached_property
    def release(self) -> Release:
        return choose_release(self.releases, name=self.release_name, node=self.node)

    @cached_property
    def mirrors(self) -> list[Mirror]:
        return choose_mirrors(self.kubectl, self.release, self.node)


def completer(
    names: Callable[[Target], Iterable[str]],
) -> Callable[[click.Context, click.Parameter, str], list[str]]:
    """Return a click completion function that offers `names`, or nothing if the cluster cannot be asked."""

    def complete(ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
        with suppress(click.ClickException):
            return sorted({name for name in names(Target.of(ctx)) if name and name.startswith(incomplete)})
        return []

    return complete


def _nodes(target: Target) -> list[str]:
    return [mirror.node for release in target.releases for mirror in release.mirrors]


def _contexts(target: Target) -> list[str]:
    return context_names(target.kubeconfig)


def _namespaces(target: Target) -> list[str]:
    return target.kubectl.names("namespaces", namespace="")


def _remember(ctx: click.Context, param: click.Parameter, value: str | None) -> None:
    # An empty node is probably an unset shell variable, and must not mean "any node".
    if value == "" and param.name == "node":
        raise click.BadParameter("it is empty")
    if value:
        ctx.meta.setdefault(_META_KEY, {})[param.name] = value


class _TargetOption(click.Option):
    def __init__(self, *names: str, **settings: Any) -> None:  # noqa: ANN401 - click's settings
        super().__init__(names, expose_value=False, callback=_remember, **settings)


def target_options() -> list[click.Parameter]:
    return [
        _TargetOption(
            "--node",
            metavar="NAME",
            help="Ask the mirror on this node, instead of any ready one.",
            shell_complete=completer(_nodes),
        ),
        _TargetOption(
            "-n",
            "--namespace",
            metavar="NAME",
            help="The release's namespace, which is found if omitted. For `why`, the pod's.",
            shell_complete=completer(_namespaces),
        ),
        _TargetOption(
            "--release",
            "release_name",
            metavar="[NAMESPACE/]NAME",
            help="The release, if the cluster has several.",
            shell_complete=completer(lambda target: map(str, target.releases)),
        ),
        _TargetOption(
            "--context", metavar="NAME", help="The kubeconfig context.", shell_complete=completer(_contexts)
        ),
        _TargetOption(
            "--kubeconfig", metavar="FILE", type=click.Path(readable=False), help="The kubeconfig file."
        ),
    ]


class Command(click.Command):
    """A command that takes the flags of `Target`, and ends its help with examples."""

    def __init__(self, name: str, *, examples: Sequence[str] = (), **settings: Any) -> None:  # noqa: ANN401 - click's settings
        super().__init__(name, **settings)
        self.params += target_options()
        if examples:
            # \b stops click from rewrapping the lines.
            self.epilog = "\n".join(["\b", "Examples:", *(f"  {PROGRAM} {one}" for one in examples)])
