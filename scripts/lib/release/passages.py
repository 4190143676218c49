"""Copies the passages of `passages.md` into their pages, but never over an edit that would be lost.

A copy begins with a comment that names its source, and has the checksum of the text that was written.
"""

import re
import zlib
from pathlib import Path

from release import ReleaseError
from release.addresses import Release

SOURCE = Path("scripts/lib/release/passages.md")

_PASSAGE = re.compile(r"<!-- release:(?P<name>[\w-]+) -->\n(?P<body>.*?)<!-- end -->", re.DOTALL)
_NOTE = re.compile(r"<!-- A copy from \S+, with the checksum (?P<checksum>\w+)\. -->\n")
_NAME = re.compile(r"@([A-Z]+)@")


def with_passages(page: Path, text: str, release: Release) -> str:
    templates = {one["name"]: one["body"] for one in _PASSAGE.finditer(SOURCE.read_text())}

    def replace(old: re.Match[str]) -> str:
        name = old["name"]
        if name not in templates:
            raise ReleaseError(f"{page} has the passage '{name}'. Add that passage to {SOURCE}.")
        if _has_own_edit(old["body"], templates[name]):
            raise ReleaseError(
                f"the passage '{name}' was edited in {page}, and the release would drop that edit. Make the "
                f"passage in {SOURCE} say the same, or undo the edit."
            )
        body = _fill_in(templates[name], release)
        note = f"<!-- A copy from {SOURCE}, with the checksum {_checksum(body)}. -->"
        return f"<!-- release:{name} -->\n{note}\n{body}<!-- end -->"

    return _PASSAGE.sub(replace, text)


def without_notes(text: str) -> str:
    return _NOTE.sub("", text)


def _has_own_edit(copy: str, template: str) -> bool:
    """Without a note, the text is the one from before the first release, which is meant to be replaced."""
    if not (note := _NOTE.search(copy)):
        return False
    body = without_notes(copy)
    any_release = r"\S+".join(map(re.escape, _NAME.split(template)[::2]))
    return _checksum(body) != note["checksum"] and not re.fullmatch(any_release, body)


def _checksum(body: str) -> str:
    return f"{zlib.crc32(body.encode()):08x}"


def _fill_in(template: str, release: Release) -> str:
    values = {
        "REPOSITORY": release.repository.url,
        "SOURCES": release.sources,
        "DOWNLOADS": release.downloads,
        "PLUGIN": release.plugin,
        "REGISTRY": release.registry,
        "IMAGE": release.image,
        "CHART": release.chart,
        "VERSION": release.version,
        "SIGNER": release.signer,
    }
    return _NAME.sub(lambda name: values[name[1]], template)
