"""Parses and validates manifests and indexes.

The input is untrusted, so every limit is checked here. Names follow the OCI image specification, from which
Docker's schema 2 differs only in media types. Schema 1 is not supported, because its digest is not the hash
of its bytes.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from itertools import islice
from sys import intern
from typing import Any, Final

from spegel_gossip.oci import media_type as types
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidDigestError, InvalidManifestError
from spegel_gossip.util.strings import without_surrogates

MAX_MANIFEST_BYTES = 4 * 1024 * 1024
"""The maximum manifest size. distribution-spec recommends 4 MiB, and containerd reads at most 8 MiB."""

MAX_DESCRIPTORS = 4_096
"""The maximum number of layers in a manifest, or entries in an index.

Real ones have at most a few hundred.
"""

MAX_MEDIA_TYPE_LENGTH = 255
"""The maximum length of a media type: 127 characters on each side of the slash (RFC 6838, 4.2)."""

MAX_SIZE: Final = 2**63 - 1
"""Maximum blob size. The specification defines sizes as int64."""

MAX_URLS = 16
"""Maximum URLs kept per descriptor. Windows layers have one or two."""

MAX_URL_LENGTH = 4_096

SCHEMA_1 = (
    "the manifest uses Docker schema 1, which is not supported: push the image again with docker 1.10 or "
    "later"
)
"""The error message for Docker's legacy manifest format from before 2016."""

_ATTESTATION_ANNOTATION = "vnd.docker.reference.type"
_UNKNOWN = "unknown"


class ManifestKind(Enum):
    INDEX = "index"
    """A list of manifests, usually one per platform."""

    IMAGE = "image"
    """A runnable container image, consisting of a config and layers."""

    ARTIFACT = "artifact"
    """Content other than a container image, such as a Helm chart, a signature or a model."""


@dataclass(frozen=True, slots=True)
class Platform:
    """The operating system and CPU architecture that an image runs on."""

    os: str
    architecture: str
    variant: str = ""

    def __str__(self) -> str:
        return "/".join(part for part in (self.os, self.architecture, self.variant) if part)


@dataclass(frozen=True, slots=True)
class IndexEntry:
    """An entry of an image index: a manifest's descriptor and its platform."""

    descriptor: Descriptor
    platform: Platform | None

    is_attestation: bool = False
    """Whether the entry is metadata about another entry (provenance or an SBOM), which runtimes skip."""


@dataclass(frozen=True, slots=True)
class Manifest:
    """A validated manifest or index."""

    kind: ManifestKind
    media_type: str
    config: Descriptor | None = None
    layers: tuple[Descriptor, ...] = ()
    manifests: tuple[IndexEntry, ...] = ()
    subject: Descriptor | None = None
    """The manifest to which this artifact is attached, such as a signed image. Not part of `children`."""

    artifact_type: str = ""

    @property
    def children(self) -> tuple[Descriptor, ...]:
        """The descriptors of an index's manifests, or of an image's config followed by its layers."""
        config = () if self.config is None else (self.config,)
        return (*(entry.descriptor for entry in self.manifests), *config, *self.layers)


def parse_manifest_untrusted(data: bytes, media_type: str | None = None) -> Manifest:
    """Parse a manifest or an index. The caller is responsible for verifying its digest.

    `media_type` comes from the descriptor or Content-Type. It is used only if the document has none, which
    older OCI versions allow.

    Raises:
        InvalidManifestError: the document is malformed or exceeds a limit.
    """
    if len(data) > MAX_MANIFEST_BYTES:
        raise InvalidManifestError(f"the manifest has {len(data)} bytes; the limit is {MAX_MANIFEST_BYTES}")
    document = _load(data)
    own_type = document.get("mediaType")
    if own_type is not None:
        kind_type = _media_type(own_type)
    elif media_type in types.MANIFESTS:
        kind_type = media_type
    else:
        kind_type = _sniff(document)
    if kind_type in types.INDEXES:
        return _index(document, kind_type)
    if kind_type == types.OCI_ARTIFACT:
        return _artifact(document)
    if kind_type in types.MANIFESTS:
        return _image(document, kind_type)
    raise InvalidManifestError(f"unsupported manifest media type: {kind_type!r}")


def parse_config_platform_untrusted(data: bytes) -> Platform | None:
    """Return the platform in an image config, or None if it has none."""
    try:
        platform = _platform(_load(data))
    except InvalidManifestError:
        return None
    return platform if platform is not None and platform.os and platform.architecture else None


def is_schema_1(data: bytes, media_type: str) -> bool:
    """Return whether this is a Docker schema 1 manifest, whose digest excludes its signatures."""
    if media_type in types.DOCKER_SCHEMA_1:
        return True
    try:
        return _load(data).get("schemaVersion") == 1
    except InvalidManifestError:
        return False


def _load(data: bytes) -> Mapping[str, Any]:
    try:
        document = json.loads(data)
    except (ValueError, RecursionError) as exc:
        raise InvalidManifestError(f"manifest is not JSON: {exc}") from exc
    if not isinstance(document, dict):
        raise InvalidManifestError("manifest is not a JSON object")
    return document


def _sniff(document: Mapping[str, Any]) -> str:
    if document.get("schemaVersion") == 1:
        raise InvalidManifestError(SCHEMA_1)
    if "schemaVersion" in document and document["schemaVersion"] != 2:
        raise InvalidManifestError(
            "the manifest has an unsupported schemaVersion: only schema version 2 is supported"
        )
    if "manifests" in document:
        return types.OCI_INDEX
    if "config" in document and "layers" in document:
        return types.OCI_MANIFEST
    raise InvalidManifestError(
        "the document is neither a manifest (with config and layers) nor an index (with manifests)"
    )


def _index(document: Mapping[str, Any], media_type: str) -> Manifest:
    # Clients disagree on a document that is both an index and a manifest (CVE-2021-41190), so the
    # specification says to reject it.
    if "layers" in document or "config" in document:
        raise InvalidManifestError("an image index must not have config or layers fields")
    entries = _list(document, "manifests")
    return Manifest(
        kind=ManifestKind.INDEX,
        media_type=media_type,
        manifests=tuple(_entry(entry) for entry in entries),
        subject=_optional(document, "subject"),
        artifact_type=_text(document, "artifactType"),
    )


def _image(document: Mapping[str, Any], media_type: str) -> Manifest:
    if "manifests" in document:
        raise InvalidManifestError("an image manifest must not have a manifests field")
    config = _descriptor(document.get("config"))
    layers = tuple(_descriptor(layer) for layer in _list(document, "layers"))
    artifact_type = _text(document, "artifactType")
    is_image = config.media_type in types.IMAGE_CONFIGS and not artifact_type
    return Manifest(
        kind=ManifestKind.IMAGE if is_image else ManifestKind.ARTIFACT,
        media_type=media_type,
        config=config,
        layers=layers,
        subject=_optional(document, "subject"),
        artifact_type=artifact_type,
    )


def _artifact(document: Mapping[str, Any]) -> Manifest:
    blobs = _list(document, "blobs") if "blobs" in document else []
    return Manifest(
        kind=ManifestKind.ARTIFACT,
        media_type=types.OCI_ARTIFACT,
        layers=tuple(_descriptor(blob) for blob in blobs),
        subject=_optional(document, "subject"),
        artifact_type=_text(document, "artifactType"),
    )


def _entry(value: object) -> IndexEntry:
    if not isinstance(value, dict):
        raise InvalidManifestError("an entry of the image index is not a JSON object")
    descriptor = _descriptor(value)
    platform = _platform(value.get("platform"))
    annotations = value.get("annotations")
    is_marked = isinstance(annotations, dict) and _ATTESTATION_ANNOTATION in annotations
    is_unknown = platform is not None and platform.os == platform.architecture == _UNKNOWN
    return IndexEntry(descriptor, platform, is_attestation=is_marked or is_unknown)


def _platform(value: object) -> Platform | None:
    if value is None:
        return None
    if not isinstance(value, dict):
        raise InvalidManifestError("the platform field of an index entry is not a JSON object")
    platform = Platform(_text(value, "os"), _text(value, "architecture"), _text(value, "variant"))
    # Go's encoder writes an empty object for a missing platform.
    return platform if platform.os or platform.architecture else None


def _descriptor(value: object) -> Descriptor:
    if not isinstance(value, dict):
        raise InvalidManifestError("a descriptor in the manifest is missing or not a JSON object")
    size = value.get("size")
    if not isinstance(size, int) or isinstance(size, bool) or not 0 <= size <= MAX_SIZE:
        raise InvalidManifestError("a descriptor's size is missing or out of range")
    text = value.get("digest")
    try:
        digest = Digest.parse(text if isinstance(text, str) else "")
    except InvalidDigestError as exc:
        raise InvalidManifestError(str(exc)) from exc
    media_type = _media_type(value.get("mediaType", types.OCTET_STREAM))
    return Descriptor(digest, size, media_type, _urls(value.get("urls")))


def _urls(value: object) -> tuple[str, ...]:
    # URLs are only a fallback, so malformed ones are ignored rather than rejected.
    if not isinstance(value, list):
        return ()
    usable = (url for url in value if isinstance(url, str) and len(url) <= MAX_URL_LENGTH)
    return tuple(islice(usable, MAX_URLS))


def _optional(document: Mapping[str, Any], key: str) -> Descriptor | None:
    value = document.get(key)
    return None if value is None else _descriptor(value)


def _list(document: Mapping[str, Any], key: str) -> list[Any]:
    value = document.get(key)
    # Go's encoder writes null for an empty list; signatures without layers exist.
    if value is None and key in document:
        return []
    if not isinstance(value, list):
        raise InvalidManifestError(f"the manifest field {key} is missing or not a list")
    if len(value) > MAX_DESCRIPTORS:
        raise InvalidManifestError(
            f"the manifest has {len(value)} descriptors in {key}; the limit is {MAX_DESCRIPTORS}"
        )
    return value


def _media_type(value: object) -> str:
    if not isinstance(value, str) or len(value) > MAX_MEDIA_TYPE_LENGTH:
        raise InvalidManifestError("a media type in the manifest is not a string, or is too long")
    return intern(without_surrogates(value))


def _text(document: Mapping[str, Any], key: str) -> str:
    value = document.get(key)
    if value is None:
        return ""
    if not isinstance(value, str) or len(value) > MAX_MEDIA_TYPE_LENGTH:
        raise InvalidManifestError(f"the manifest field {key} is not a string, or is too long")
    return without_surrogates(value)
