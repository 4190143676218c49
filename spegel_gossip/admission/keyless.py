"""Decides what a client without the entry's key may read. `entry.py` says which clients are *keyless*.

Such a client's right to a manifest or a layer is that of the image that it belongs to. It lasts only as long
as the facts about that image do, however often the client reads it.
"""

from spegel_gossip.admission.names import is_public_repository, is_reserved
from spegel_gossip.oci.reference import Reference
from spegel_gossip.oci.resolve_policy import ResolvePolicy


def may_read_all(policy: ResolvePolicy, *, runtime_lacks_key: bool) -> bool:
    """Return whether the operator lets any pod have an image, and the client may be the pods' runtime."""
    return runtime_lacks_key and policy in {ResolvePolicy.FALLBACK, ResolvePolicy.CLUSTER}


def may_read_imports(name: Reference, *, runtime_lacks_key: bool) -> bool:
    """Return whether an import of this name is for keyless clients. A pulled image never is."""
    return runtime_lacks_key and is_reserved(name)


def may_read_repository(*, admitted_at: int, refused_at: int, image_refused_at: int) -> bool:
    """Return whether any digest of a repository may be read. Tags are excluded, because of imports.

    One image's refusal ends this too, because some registries hide a private repository behind a 404.
    Each time is 0 if there was no such event.
    """
    return is_public_repository(admitted_at=admitted_at, refused_at=max(refused_at, image_refused_at))


def may_cause_probe(policy: ResolvePolicy, *, is_registry_failing: bool, is_private_repository: bool) -> bool:
    """Return whether a client's request for an image that it may not read is worth a probe."""
    return not (policy is ResolvePolicy.REGISTRY or is_registry_failing or is_private_repository)
