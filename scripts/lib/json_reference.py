"""Describes the JSON documents for the manual, from the `TypedDict`s that declare them."""

import ast
import inspect
import itertools
import re
import types
import typing
from collections.abc import Iterator

from spegel_gossip.diagnostics.admin import shapes as node
from spegel_gossip.diagnostics.cluster import shapes as cluster

DOCUMENTS = {
    node.FindingsShape: ("doctor", "GET /api/findings.json"),
    cluster.HealthShape: ("doctor --cluster",),
    node.ExplainShape: ("explain", "GET /api/explain.json"),
    node.HoldersShape: ("holders", "GET /api/holders.json"),
    cluster.CatalogShape: ("images", "GET /api/cluster-images.json"),
    node.KeyringShape: ("keyring add", "keyring list", "keyring remove", "keyring use"),
    node.LeasesShape: ("leases", "GET /api/leases.json"),
    node.MembersShape: ("members", "GET /api/members.json"),
    node.OutagesShape: ("outage list",),
    node.DeclaredShape: ("pause", "resume", "outage start", "outage stop"),
    node.PrefetchShape: ("prefetch",),
    node.PurgeShape: ("purge",),
    node.RingShape: ("ring", "GET /api/ring.json"),
    node.StatusShape: ("status", "GET /api/status.json"),
    node.ActivityShape: ("GET /api/activity.json",),
    cluster.OverviewShape: ("GET /api/cluster.json",),
    node.ImagesShape: ("GET /api/images.json",),
    node.LogShape: (),
}
"""The commands and routes that return each top-level document."""

_SCALARS = {str: "string", int: "integer", float: "number", bool: "boolean", types.NoneType: "null"}

_DEFINITIONS = {
    getattr(module, statement.name): statement
    for module in (node, cluster)
    for statement in ast.parse(inspect.getsource(module)).body
    if isinstance(statement, ast.ClassDef)
}


def shapes() -> list[type]:
    """The documents that a user can request, each followed by the objects that first appear in it."""
    public = (document for document, sources in DOCUMENTS.items() if sources)
    found = list(dict.fromkeys(shape for document in public for shape in _shapes_in(document)))
    if unlisted := _DEFINITIONS.keys() - {*found, *DOCUMENTS}:
        raise SystemExit(f"add {unlisted} to `DOCUMENTS` in {__file__}")
    return found


def _shapes_in(annotation: object) -> Iterator[type]:
    parts = typing.get_args(annotation)
    if typing.is_typeddict(annotation):
        yield annotation
        parts = typing.get_type_hints(annotation).values()
    for part in parts:
        yield from _shapes_in(part)


def title(shape: type) -> str:
    return shape.__name__.removesuffix("Shape")


def type_text(annotation: object) -> str:
    if typing.is_typeddict(annotation):
        return f"[{title(annotation)}](#{title(annotation).lower()})"
    parts = [type_text(argument) for argument in typing.get_args(annotation)]
    origin = typing.get_origin(annotation)
    if origin is typing.NotRequired:
        return f"{parts[0]}, optional"
    if origin is list:
        return f"list of {parts[0]}"
    if origin is dict:
        return f"map to {parts[1]}"
    return " or ".join(parts) or _SCALARS[annotation]


def keys(shape: type) -> Iterator[tuple[str, str, str]]:
    """Yield the name, type and meaning of each key."""
    meanings = _meanings(shape)
    for key, annotation in typing.get_type_hints(shape, include_extras=True).items():
        yield f"`{key}`", type_text(annotation), re.sub(r"\bNone\b", "null", meanings.get(key, ""))


def _meanings(shape: type) -> dict[str, str]:
    """Read the keys' docstrings from the source, because Python discards them."""
    definition = _DEFINITIONS[shape]
    found = {}
    for base in definition.bases:
        if (parent := getattr(inspect.getmodule(shape), base.id)) in _DEFINITIONS:
            found |= _meanings(parent)
    for key, following in itertools.pairwise(definition.body):
        if isinstance(key, ast.AnnAssign) and isinstance(following, ast.Expr):
            found[key.target.id] = following.value.value
    return found
