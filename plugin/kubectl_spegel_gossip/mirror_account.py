"""What a mirror knows about one image, from the JSON of its `explain` and `doctor IMAGE`, without I/O."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cached_property

from kubectl_spegel_gossip.kubectl import Json
from kubectl_spegel_gossip.pull_error import PullError
from kubectl_spegel_gossip.pull_secrets import Login


@dataclass(frozen=True, kw_only=True)
class Reply:
    """What containerd got when it asked the registry again. If both fields are empty, it has succeeded."""

    errors: Sequence[PullError] = ()
    """One for each login."""

    obstacle: str = ""
    """Why containerd has not asked."""


@dataclass(frozen=True, kw_only=True)
class Question:
    """What containerd is to ask the registry for."""

    image: str
    """A full name. For a download, it has the digest of the manifest or the layer that has failed."""

    logins: Sequence[Login] = field(repr=False)
    is_download: bool


@dataclass(frozen=True, kw_only=True)
class MirrorAccount:
    started_at: float | None = None
    absence: str = ""
    """Why the mirror on the pod's node cannot be asked, if that is so."""

    is_forbidden: bool = False
    """Whether the user lacks the rights to ask the mirror, which says nothing about the mirror itself."""

    explained: Json = field(default_factory=dict)
    """The output of `explain --json`."""

    now: float
    findings: Callable[[], Sequence[Json]] = tuple
    """Returns what `doctor IMAGE` finds about the image. That may probe the registry, so it runs on demand.

    If the node has no mirror, the findings may be those of another node.
    """

    ask: Callable[[Question], Reply] | None = None
    """None if the mirror is absent or forbidden."""

    @cached_property
    def _findings(self) -> Sequence[Json]:
        return self.findings()

    def causes(self, basis: str) -> list[Json]:
        """Return the causes of a slow or failed pull that the mirror has found in one way.

        `basis` is `probe` for what a request to the registry has shown, and `pace` for the pull's speed.
        """
        found = (one["image_cause"] for one in self._findings if "image_cause" in one)
        return [cause for cause in found if cause["basis"] == basis]

    @property
    def plain_findings(self) -> list[Json]:
        """The problems that have no cause as data. They decide nothing."""
        problems = (one for one in self._findings if one["level"] != "ok" and "image_cause" not in one)
        return [{"summary": one["summary"], "remedy": one["remedy"]} for one in problems]

    @property
    def resolution(self) -> Json:
        """The decision about who resolves the image's name."""
        return Json(self.explained.get("tag", {}).get("decision") or self.explained.get("resolution", {}))

    @property
    def bypass(self) -> Json | None:
        """The mirror's decision to leave the image to the registry, if the operator could change it."""
        decisions = [self.resolution, *(part.get("decision", {}) for part in self._parts)]
        return next((one for one in decisions if one.get("remedy")), None)

    @property
    def holders(self) -> list[str]:
        """The nodes that have all of the image."""
        of_parts = [
            {holder["name"] for holder in part.get("holders", []) if holder["kind"] == "complete"}
            for part in self._parts
        ]
        return sorted(set.intersection(*of_parts)) if of_parts else []

    @property
    def was_pulled(self) -> bool:
        """Whether a node holds the image, and has got it from the registry under this name."""
        return bool(self.holders) and self.resolution.get("inputs", {}).get("image") == "pulled"

    @property
    def resolved_at(self) -> float | None:
        """When the registry last resolved the image's name for a node, if that is known."""
        return self.explained.get("tag", {}).get("observed_at") or self.resolution.get("resolved_at") or None

    @property
    def manifest_bytes(self) -> int:
        return sum(part["size"] for part in self._parts if part.get("role") in {"index", "manifest"})

    @property
    def _parts(self) -> Sequence[Json]:
        return list(self.explained.get("parts", []))
