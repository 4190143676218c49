"""Serves `/v2/NAME/tags/list` when the program runs as a standalone registry.

A mirror does not serve this endpoint, because it cannot know all of a repository's tags.
"""

import json
import re
from collections.abc import Awaitable, Callable, Iterable
from urllib.parse import urlencode

from spegel_gossip.endpoint.responses import (
    InvalidPageError,
    Kind,
    RegistryResponse,
    ResponseOutcome,
    UnknownRepositoryError,
)
from spegel_gossip.oci.reference import check_repository
from spegel_gossip.oci.request import parse_ns

_COUNT = re.compile(r"[0-9]{1,9}")

type TagsOf = Callable[[str, str], Awaitable[Iterable[str]]]
"""A callback that takes (registry, repository) and returns the repository's tags in any order."""


class TagLists:
    def __init__(self, tags_of: TagsOf, *, default_registry: str) -> None:
        self._tags_of = tags_of
        self._default_registry = default_registry

    async def page(self, name: str, query: dict[str, str]) -> RegistryResponse:
        """Return the requested page of a repository's tags.

        Raises:
            UnknownRepositoryError: the repository has no tags.
            InvalidPageError: `n` is not a number.
            InvalidReferenceError: the registry or repository name is invalid.
        """
        repository = check_repository(name)
        registry = parse_ns(query.get("ns"), default_registry=self._default_registry)
        count = query.get("n")
        if count is not None and _COUNT.fullmatch(count) is None:
            raise InvalidPageError(
                f"invalid page size n={count[:40]!r}: expected a non-negative integer of at most 9 digits"
            )
        tags = sorted(await self._tags_of(registry, repository))
        if not tags:
            raise UnknownRepositoryError(f"repository {repository} is not in this registry")
        tags = [tag for tag in tags if tag > query.get("last", "")]
        page = tags if count is None else tags[: int(count)]
        headers = {"Content-Type": "application/json"}
        if page and page != tags:
            following = urlencode(query | {"last": page[-1]})
            headers["Link"] = f'</v2/{repository}/tags/list?{following}>; rel="next"'
        body = json.dumps({"name": repository, "tags": page}).encode()
        return RegistryResponse(Kind.OTHER, 200, headers, body, ResponseOutcome.LOCAL)
