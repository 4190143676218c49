"""The flags that choose a cluster, a release and a node. They may stand before or after the command."""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, Final

import click

from kubectl_spegel_gossip.output import PROGRAM
lazy from kubectl_spegel_gossip.target import Target

_META_KEY: Final = __name__


def target_of(ctx: click.Context) -> Target:

    return Target(**ctx.meta.get(_META_KEY, {}))


def completer(
    names: Callable[[Target], Iterable[str]],
) -> Callable[[click.Context, click.Parameter, str], list[str]]:
    """Return a click completion function that offers `names`, or nothing if the cluster cannot be asked."""

    def complete(ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
        with suppress(click.ClickException):
            return sorted({name for name in names(target_of(ctx)) if name and name.startswith(incomplete)})
        return []

    return complete


def _nodes(target: Target) -> list[str]:
    return [mirror.node for release in target.with_all_mirrors().releases for mirror in release.mirrors]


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
            help="The release's namespace, detected by default. For `why` and `cover`, that of the pods.",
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
            "--context",
            metavar="NAME",
            help="The kubeconfig context.",
            shell_complete=completer(lambda target: target.context_names()),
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
