"""The new text of each file that names the release.

Each place is found by what surrounds it, and not by the address that it has. So a fork, a new version and a
run after an interrupted one need no record of earlier runs.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from release import ReleaseError
from release.addresses import Release
from release.changelog import CHANGELOG, mark_released
from release.passages import with_passages

CHART = Path("deploy/chart/Chart.yaml")
VALUES = Path("deploy/chart/values.yaml")
REFERENCE = Path("docs/reference/chart-values.md")
PAGES = ("README.md", "docs/**/*.md", "deploy/chart/README.md", "plugin/README.md")

_PLACEHOLDER = "a placeholder"
_IMAGE_DESCRIPTION = "The repository of the mirror's image. The default has the image of each release."


class Field(NamedTuple):
    """In each file that matches `files`, `value` replaces the first group of each match of `pattern`."""

    files: str
    pattern: str
    value: str


def _fields(release: Release) -> Iterator[Field]:
    image = release.image
    yield Field(str(CHART), r"^home: (.*)", release.repository.url)
    yield Field(str(CHART), r"^sources: \[(.*)\]", release.repository.url)
    yield Field(str(CHART), r'^  spegel-gossip/downloads: "(.*)"', release.downloads)
    yield Field(str(CHART), r'^  spegel-gossip/unpublished-image: "(.*)"', _placeholder_image(release))
    yield Field(str(VALUES), r"^# Paths that begin with docs/ are in (.*)", f"{release.sources}/docs")
    # Only the first release replaces the description, so that later edits to it stay.
    if _PLACEHOLDER in read_field(VALUES, r"^image:\n((?:  #.*\n)+)"):
        yield Field(str(VALUES), r"^image:\n((?:  #.*\n)+)", f"  # -- {_IMAGE_DESCRIPTION}\n")
    yield Field(str(VALUES), r"^  repository: (.*)", image)
    yield Field("deploy/imagebuild/oci.py", r'^NAME = "(.*)"', image)

    links = r"(https?://\S+/blob/[^/\s]+)/docs\b"
    yield Field("deploy/chart/alerts/*.yaml", links, release.sources)
    yield Field("spegel_gossip/util/findings.py", links, release.sources)
    yield Field("plugin/kubectl_spegel_gossip/doctor.py", links, release.sources)

    flux, argo_cd = "deploy/gitops/flux-release.yaml", "deploy/gitops/argocd-release.yaml"
    yield Field(flux, r"^  url: oci://(\S+)", release.chart)
    yield Field(flux, r"^    tag: (\S+)", release.version)
    yield Field(argo_cd, r"^    repoURL: (\S+)", release.charts)
    yield Field(argo_cd, r"^    targetRevision: (\S+)", release.version)
    yield Field(argo_cd, r"^ +- (\S+)/values-[\w-]+\.yaml", release.downloads)

    # The rest is what `scripts/make manifests` and `scripts/make reference` would write, which need Helm and
    # the development tools.
    yield Field("deploy/chart/sections.json", r'^  "image": \{"repository": "([^"]*)"', image)
    yield Field("deploy/manifests/*.yaml", r'\bimage: (?:"|!!str )?([^\s",]+)', f"{image}:{release.version}")
    row = r"^`image\.repository` \| "
    if _PLACEHOLDER in read_field(REFERENCE, row + r"([^|]*)"):
        yield Field(str(REFERENCE), row + r"[^|]*\| (.*)", _IMAGE_DESCRIPTION)
    yield Field(str(REFERENCE), row + r"([^|]*) \|", f"`{image}`")


def read_field(path: Path, pattern: str) -> str:
    return _matches(path, path.read_text(), pattern)[0][1]


def _matches(path: Path, text: str, pattern: str) -> list[re.Match[str]]:
    matches = list(re.finditer(pattern, text, re.MULTILINE))
    if not matches:
        raise ReleaseError(f"nothing in {path} matches `{pattern}`. Restore that line, and run this again.")
    return matches


def _placeholder_image(release: Release) -> str:
    """Return the chart's default from before the first release, of which the chart's notes keep warning."""
    if read_field(CHART, r'^  spegel-gossip/downloads: "(.*)"'):
        placeholder = read_field(CHART, r'^  spegel-gossip/unpublished-image: "(.*)"')
    else:
        placeholder = read_field(VALUES, r"^  repository: (.*)")
    return "" if placeholder == release.image else placeholder


def _with_field(path: Path, text: str, field: Field) -> str:
    for match in reversed(_matches(path, text, field.pattern)):
        text = text[: match.start(1)] + field.value + text[match.end(1) :]
    return text


def _paths(pattern: str) -> list[Path]:
    paths = sorted(Path().glob(pattern))
    if not paths:
        raise ReleaseError(f"there is no {pattern}. Restore it, and run this again.")
    return paths


def changed_files(release: Release) -> dict[Path, str]:
    """Return each file that must change, with its new text.

    Chart.yaml comes first, because it records a name that values.yaml then loses.
    """
    texts: dict[Path, str] = {}
    for field in _fields(release):
        for path in _paths(field.files):
            texts[path] = _with_field(path, texts.get(path) or path.read_text(), field)
    for pattern in PAGES:
        for path in _paths(pattern):
            texts[path] = with_passages(path, texts.get(path) or path.read_text(), release)
    texts[CHANGELOG] = mark_released(CHANGELOG.read_text(), release.version)
    return {path: text for path, text in texts.items() if text != path.read_text()}
