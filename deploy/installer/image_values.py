"""The chart's `image` values, which name the image that the installer pushes."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

import click

from installer import CHART, step
from installer.image import parse_repository

PUSHED_TO = "spegel-gossip/pushed-to"
"""An annotation with the repository of the latest push. The nodes may know it by another name."""


def pull_repository(pushed_to: str, *, given: Mapping[str, Any], installed: Mapping[str, Any]) -> str:
    """Return the name under which nodes pull the pushed image, and refuse values that name another image."""
    wanted = given.get("image") or {}
    current = installed.get("image") or {}
    for key in ("tag", "digest"):
        if not wanted.get(key):
            continue
        if wanted[key] != current.get(key):
            raise click.UsageError(
                f"image.{key} cannot be used, because the installer runs the image that it builds. Nothing "
                "was changed. Remove that value, or install your image with Helm: see docs/install/helm.md"
            )
        step(f"image.{key} in your values is that of the running release, so the new image replaces it")
    repository = wanted.get("repository")
    if repository == json.loads((CHART / "sections.json").read_text("utf-8"))["image"]["repository"]:
        step(f"image.repository in your values is the chart's default, so {pushed_to} replaces it")
        return pushed_to
    is_same_target = (installed.get("daemonsetAnnotations") or {}).get(PUSHED_TO) == pushed_to
    if is_same_target and "repository" not in wanted:
        repository = current.get("repository")
    if not repository or repository == pushed_to:
        return pushed_to
    try:
        repository = parse_repository(repository)
    except ValueError as exc:
        raise click.UsageError(f"image.repository is {repository}, so nothing was changed: {exc}") from exc
    step(f"nodes will pull the image from {repository}, which must be another name for {pushed_to}")
    return str(repository)


def image_options(*, pushed_to: str, repository: str, tag: str) -> list[str]:
    """Return the Helm options that name a pushed image."""
    return [
        f"--set-string=image.repository={repository},image.tag={tag},image.digest=",
        f"--set-string=daemonsetAnnotations.{PUSHED_TO}={pushed_to}",
    ]
