"""The chart's `image` values, which name the image that the installer pushes."""

import json
from collections.abc import Mapping
from typing import Any

from installer import CHART, step
from installer.image import parse_repository
from installer.values import warn_of_ignored

IMAGE_NAMES = "spegel-gossip/image-names"
"""An annotation with the repository of the latest push, and the name under which the nodes pulled it."""


def pull_repository(
    pushed_to: str, *, given: Mapping[str, Any], flags: Mapping[str, Any], installed: Mapping[str, Any]
) -> str:
    """Return the name under which nodes pull the pushed image, and warn of values that name another image.

    `given` has all of the user's values, and `flags` only those from the command line.
    """
    image = _image_of(given)
    for key in ("tag", "digest"):
        if image.get(key):
            warn_of_ignored(f"image.{key}", "the installer runs the image that it builds")
    if "repository" in _image_of(flags):
        image = _image_of(flags)
    repository = _recorded_name(pushed_to, installed) or _recorded_name(pushed_to, given) or pushed_to
    if image.get("repository", repository) != repository:
        try:
            repository = _chosen_name(image, _image_of(installed)) or pushed_to
        except ValueError as exc:
            warn_of_ignored("image.repository", str(exc))
    if repository != pushed_to:
        step(f"nodes will pull the image from {repository}, which must be another name for {pushed_to}")
    return repository


def _image_of(values: Mapping[str, Any]) -> Mapping[str, Any]:
    return values.get("image") or {}


def _recorded_name(pushed_to: str, values: Mapping[str, Any]) -> str | None:
    """Return the name under which nodes pulled an earlier push to the same repository."""
    repository = _image_of(values).get("repository")
    names = (values.get("daemonsetAnnotations") or {}).get(IMAGE_NAMES)
    return repository if names == f"{pushed_to} {repository}" else None


def _chosen_name(image: Mapping[str, Any], running: Mapping[str, Any]) -> str | None:
    """Return the given repository, or None if it is empty.

    Raises:
        ValueError: the repository cannot be meant as a name for the new image.
    """
    repository = image["repository"]
    if not repository:
        return None
    if repository == json.loads((CHART / "sections.json").read_text("utf-8"))["image"]["repository"]:
        raise ValueError("it is the chart's default")
    has_running_tag = bool(image.get("tag")) and image["tag"] == running.get("tag")
    is_edited_copy = has_running_tag and repository != running.get("repository")
    if (image.get("tag") or image.get("digest")) and not is_edited_copy:
        raise ValueError("it belongs to an ignored tag or digest: to use the repository, give it alone")
    try:
        return parse_repository(repository)
    except ValueError as exc:
        raise ValueError(f"{repository} is not valid: {exc}") from exc


def image_options(*, pushed_to: str, repository: str, tag: str) -> list[str]:
    """Return the Helm options that name a pushed image."""
    return [
        f"--set-string=image.repository={repository},image.tag={tag},image.digest=",
        f"--set-string=daemonsetAnnotations.{IMAGE_NAMES}={pushed_to} {repository}",
    ]
