"""Describes the JSON documents for the manual, from the `TypedDict`s that declare them."""

import ast
import functools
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
    """The shapes with a section: the documents that a user can request, and the shared objects."""
    public = [document for document, sources in DOCUMENTS.items() if sources]
    found = list(dict.fromkeys(shape for document in public for shape in _shapes_in(document)))
    if unlisted := _DEFINITIONS.keys() - {*found, *DOCUMENTS}:
        raise SystemExit(f"add {unlisted} to `DOCUMENTS` in {__file__}")
    return [*public, *(shape for shape in found if shape not in public and not _is_nested(shape))]


def _shapes_in(annotation: object) -> Iterator[type]:
    for shape in _named_in(annotation):
        yield shape
        for part in _fields(shape).values():
            yield from _shapes_in(part)


def _named_in(annotation: object) -> Iterator[type]:
    if typing.is_typeddict(annotation):
        yield annotation
    for part in typing.get_args(annotation):
        yield from _named_in(part)


def _fields(shape: type) -> dict[str, object]:
    return typing.get_type_hints(shape, include_extras=True)


@functools.cache
def _is_nested(shape: type) -> bool:
    """Whether only one key has this shape, so that its keys are listed below that key."""
    uses = [one for user in _DEFINITIONS for part in _fields(user).values() for one in _named_in(part)]
    return shape not in DOCUMENTS and uses.count(shape) == 1


def title(shape: type) -> str:
    return shape.__name__.removesuffix("Shape")


def type_text(annotation: object) -> str:
    if typing.is_typeddict(annotation):
        name = title(annotation)
        return "object" if _is_nested(annotation) else f"[{name}](#{name.lower()})"
    parts = [type_text(argument) for argument in typing.get_args(annotation)]
    origin = typing.get_origin(annotation)
    if origin is typing.NotRequired:
        return f"{parts[0]}, optional"
    if origin is list:
        return f"list of {parts[0]}"
    if origin is dict:
        return f"map to {parts[1]}"
    return " or ".join(parts) or _SCALARS[annotation]


def keys(shape: type, path: str = "") -> Iterator[tuple[str, str, str]]:
    """Yield the paths, type and meaning of the keys. Keys that differ only in name share a row."""
    meanings = _meanings(shape)
    rows: dict[tuple[object, str], list[str]] = {}
    for key, annotation in _fields(shape).items():
        rows.setdefault((annotation, meanings.get(key, "")), []).append(path + key)
    for (annotation, meaning), paths in rows.items():
        kind = type_text(annotation)
        nested = next(filter(_is_nested, _named_in(annotation)), None)
        summary, dot, details = (nested.__doc__ if nested else "").partition(".")
        text = (meaning or summary + dot) + details
        yield ", ".join(f"`{one}`" for one in paths), kind, re.sub(r"\bNone\b", "null", text)
        if nested:
            yield from keys(nested, paths[0] + ("[]." if kind.startswith("list") else "."))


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
