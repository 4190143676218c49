"""Parses and edits a layout's `index.json` (image-spec, image-layout.md).

An image's name goes into two annotations, one for skopeo and one for containerd. Both hold the full name,
because a tag without a registry is ambiguous. Entries written by other programs are preserved.
"""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Self

from spegel_gossip.interfaces.content import ContentStoreError
from spegel_gossip.oci import media_type as types
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidDigestError, InvalidManifestError
from spegel_gossip.oci.manifest import Manifest, parse_manifest_untrusted
from spegel_gossip.oci.reference import TagName
from spegel_gossip.stores.content_root import ContentRoot
from spegel_gossip.stores.inventory import tag_of

REF_NAME = "org.opencontainers.image.ref.name"
"""The standard name annotation, by which skopeo finds an image."""

CONTAINERD_NAME = "io.containerd.image.name"
"""The annotation in which containerd stores an image's fully qualified name. `ctr image import` reads it."""

UPDATED_AT = "dev.spegel-gossip.updated-at"
"""The annotation in which this program records when an image was tagged, as a Unix timestamp."""

MAX_INDEX_BYTES = 16 * 1024 * 1024
"""Maximum size of `index.json`, enough for about 30,000 tags."""


MAX_QUOTED = 40
"""The maximum number of characters of an invalid value to include in an error message."""


class InvalidIndexError(ValueError):
    """`index.json` is malformed or too large."""


@dataclass(frozen=True, slots=True)
class NamedEntry:
    """A valid entry of `index.json`: a manifest descriptor and the image names annotated on it."""

    target: Descriptor
    names: tuple[str, ...]
    """The image's names from the entry's annotations, starting with containerd's. Empty if it has none."""

    updated_at: float | None
    """The Unix time at which the image was tagged, or None if another program wrote the entry."""

    @property
    def tag(self) -> TagName | None:
        """The first of the image's names that parses as a tag with a repository path, or else None."""
        return next((tag for name in self.names if (tag := tag_of(name)) is not None), None)


class ImageIndex:
    """An immutable, parsed `index.json`."""

    def __init__(self, document: dict[str, Any], data: bytes = b"") -> None:
        self._document = document
        self.data = data
        """The raw content of the file. Empty if the index was built in memory."""

    @classmethod
    def empty(cls) -> Self:
        return cls({"schemaVersion": 2, "mediaType": types.OCI_INDEX, "manifests": []})

    @classmethod
    def parse(cls, data: bytes) -> Self:
        """Parse the content of `index.json`. Invalid entries are preserved, and described in `faults`.

        Raises:
            InvalidIndexError: the document is malformed, possibly because it is still being written.
        """
        if len(data) > MAX_INDEX_BYTES:
            raise InvalidIndexError(f"the index file is larger than the limit of {MAX_INDEX_BYTES} bytes")
        try:
            document = json.loads(data)
        except (ValueError, RecursionError) as exc:
            raise InvalidIndexError(str(exc)) from exc
        if isinstance(document, dict) and document.get("manifests", []) is None:
            # Go's encoder writes null for an empty list.
            document["manifests"] = []
        if not isinstance(document, dict) or not isinstance(document.get("manifests"), list):
            raise InvalidIndexError('the index file has no "manifests" list')
        return cls(document, data)

    def encode(self) -> bytes:
        return json.dumps(self._document, indent=2).encode() + b"\n"

    @cached_property
    def entries(self) -> tuple[NamedEntry, ...]:
        """The valid entries of the `manifests` list in `index.json`, in file order."""
        return tuple(
            entry for entry in map(_entry, self._document["manifests"]) if isinstance(entry, NamedEntry)
        )

    @property
    def faults(self) -> tuple[str, ...]:
        """An error message for each invalid entry of the `manifests` list in `index.json`."""
        parsed = enumerate(map(_entry, self._document["manifests"]), start=1)
        return tuple(
            f"index entry {number} is skipped: {entry}" for number, entry in parsed if isinstance(entry, str)
        )

    def with_tag(self, name: TagName, target: Descriptor, updated_at: float) -> ImageIndex:
        """Return a copy in which the tag points to `target`."""
        annotations = {REF_NAME: str(name), CONTAINERD_NAME: str(name), UPDATED_AT: f"{updated_at:.6f}"}
        return self._replaced([*self._without(name), descriptor_json(target) | {"annotations": annotations}])

    def with_unnamed(self, target: Descriptor) -> ImageIndex:
        """Return a copy with an unnamed image added."""
        return self._replaced([*self._document["manifests"], descriptor_json(target)])

    def _replaced(self, manifests: list[Any]) -> ImageIndex:
        return ImageIndex({**self._document, "manifests": manifests})

    def _without(self, name: TagName) -> list[Any]:
        return [
            raw
            for raw in self._document["manifests"]
            if isinstance(entry := _entry(raw), str) or entry.tag != name
        ]


def descriptor_json(blob: Descriptor) -> dict[str, object]:
    return {"mediaType": blob.media_type, "digest": str(blob.digest), "size": blob.size}


def _entry(raw: object) -> NamedEntry | str:
    """Parse one element of the `manifests` list. Return an error message if the element is invalid."""
    if not isinstance(raw, dict):
        return "the index entry is not a JSON object"
    digest, size, media_type = raw.get("digest"), raw.get("size"), raw.get("mediaType")
    if type(size) is not int or size < 0:
        return f"the index entry has the invalid size {json.dumps(size)[:MAX_QUOTED]}"
    if not isinstance(media_type, str):
        return "the index entry has no mediaType field"
    try:
        target = Descriptor(Digest.parse(digest if isinstance(digest, str) else ""), size, media_type)
    except InvalidDigestError as exc:
        return str(exc)
    annotations = raw.get("annotations")
    if not isinstance(annotations, dict):
        return NamedEntry(target, (), None)
    given = (annotations.get(key) for key in (CONTAINERD_NAME, REF_NAME))
    names = dict.fromkeys(name for name in given if isinstance(name, str) and name)
    return NamedEntry(target, tuple(names), _seconds(annotations.get(UPDATED_AT)))


def _seconds(text: object) -> float | None:
    try:
        seconds = float(text) if isinstance(text, str) else -1.0
    except ValueError:
        return None
    return seconds if 0 <= seconds < float("inf") else None


def images_of(index: ImageIndex, content: ContentRoot) -> Sequence[NamedEntry]:
    """Return a layout's top-level images, omitting entries that are part of another image.

    Tools store multi-platform images differently. The `oras` CLI adds an extra `index.json` entry for each
    platform. Some other tools write only the per-platform entries, which together form one image.

    This may read manifests from disk, so run it in a worker thread.
    """
    entries = index.entries
    if len(entries) < 2 or all(entry.names for entry in entries):
        return entries
    if _is_one_image(index):
        return [NamedEntry(Descriptor(Digest.of(index.data), len(index.data), types.OCI_INDEX), (), None)]
    parts: dict[Digest, None] = {}
    for entry in entries:
        manifest = _read(entry, content)
        if manifest is not None:
            parts |= {part.descriptor.digest: None for part in manifest.manifests}
            if manifest.subject is not None:
                # For example, a signature.
                parts[entry.target.digest] = None
    return [entry for entry in entries if entry.names or entry.target.digest not in parts]


def _is_one_image(index: ImageIndex) -> bool:
    """Return whether `index.json` is itself a multi-platform image: unnamed entries, one per platform."""
    try:
        entries = parse_manifest_untrusted(index.data, types.OCI_INDEX).manifests
    except InvalidManifestError:
        return False
    platforms = [entry.platform for entry in entries if not entry.is_attestation]
    is_named = any(entry.names for entry in index.entries)
    return not is_named and None not in platforms and len(set(platforms)) == len(platforms) > 1


def _read(entry: NamedEntry, content: ContentRoot) -> Manifest | None:
    if entry.names and entry.target.media_type not in types.INDEXES:
        return None
    try:
        return parse_manifest_untrusted(content.read_manifest(entry.target.digest))
    except InvalidManifestError, ContentStoreError:
        return None
