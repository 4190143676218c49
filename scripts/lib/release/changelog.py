"""A version's section of the changelog, which becomes the text of its release."""

import re
from pathlib import Path

from release import ReleaseError
from release.addresses import Release

CHANGELOG = Path("CHANGELOG.md")


def _section(changelog: str, version: str) -> re.Match[str]:
    pattern = rf"^## {re.escape(version)}(?P<remark> [^\n]*)?$(?P<text>.*?)(?=^## |\Z)"
    section = re.search(pattern, changelog, re.MULTILINE | re.DOTALL)
    if not section or not section["text"].strip():
        raise ReleaseError(f"{CHANGELOG} lists no changes under `## {version}`. Describe the release there.")
    return section


def is_unreleased(changelog: str, version: str) -> bool:
    return "unreleased" in (_section(changelog, version)["remark"] or "").lower()


def mark_released(changelog: str, version: str) -> str:
    if not is_unreleased(changelog, version):
        return changelog
    start, end = _section(changelog, version).span("remark")
    return changelog[:start] + changelog[end:]


def release_text(changelog: str, release: Release) -> str:
    """Return the section with absolute links, because a release's page is outside the repository's tree."""
    text = _section(changelog, release.version)["text"].strip()
    text = text.replace("](#", f"]({CHANGELOG}#")
    return re.sub(r"\]\((?![a-z]+:)", f"]({release.sources}/", text) + "\n"
