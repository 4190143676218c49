"""The chart's `image` values, which name the image that the installer pushes."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

import click

from installer import CHART, step
from installer.image import parse_repository

IMAGE_NAMES = "spegel-gossip/image-names"
"""An annotation with the repository of the latest push, and the name under which the nodes pulled it."""


def pull_repository(pushed_to: str, *, given: Mapping[str, Any], installed: Mapping[str, Any]) -> str:
    """Return the name under which nodes pull the pushed image, and refuse values that name another image."""
    current = installed.get("image") or {}
    wanted = _chosen_values(given.get("image") or {}, current)
    for key in ("tag", "digest"):
        if wanted.get(key):
            raise click.UsageError(
                f"image.{key} cannot be used, because the installer runs the image that it builds. Nothing "
                "was changed. Remove that value, or install your image with Helm: see docs/install/helm.md"
            )
    names = (installed.get("daemonsetAnnotations") or {}).get(IMAGE_NAMES)
    kept = current["repository"] if names == f"{pushed_to} {current.get('repository')}" else None
    text = wanted.get("repository", kept) or pushed_to
    try:
        repository = parse_repository(text)
    except ValueError as exc:
        raise click.UsageError(f"image.repository is {text}, so nothing was changed: {exc}") from exc
    if repository != pushed_to:
        step(f"nodes will pull the image from {repository}, which must be another name for {pushed_to}")
    return repository


def _chosen_values(given: Mapping[str, Any], current: Mapping[str, Any]) -> dict[str, Any]:
    """Return the given `image` values, without those that were copied from the release or from the chart."""
    if given.get("tag") and given["tag"] == current.get("tag"):
        source = "the running release's value"
        originals = current
    else:
        source = "the chart's default"
        originals = json.loads((CHART / "sections.json").read_text("utf-8"))["image"]
    chosen = dict(given)
    for key in ("repository", "tag", "digest"):
        if given.get(key) and given[key] == originals.get(key):
            step(f"your image.{key} is {source}, so the installer sets it for the new image")
            del chosen[key]
    return chosen


def image_options(*, pushed_to: str, repository: str, tag: str) -> list[str]:
    """Return the Helm options that name a pushed image."""
    return [
        f"--set-string=image.repository={repository},image.tag={tag},image.digest=",
        f"--set-string=daemonsetAnnotations.{IMAGE_NAMES}={pushed_to} {repository}",
    ]
