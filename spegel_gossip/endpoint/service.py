"""What the endpoint's views and its server need from a `Mirror` or a `StandaloneRegistry`."""

from collections.abc import Mapping
from contextlib import ExitStack
from typing import Protocol

from spegel_gossip.endpoint.logins import Logins
from spegel_gossip.endpoint.responses import RegistryResponse
from spegel_gossip.endpoint.tag_lists import TagLists
from spegel_gossip.ledger.pulls import Ledger
from spegel_gossip.net.clients import Client
from spegel_gossip.net.http.connection import Exchange
from spegel_gossip.net.http.head import Request
from spegel_gossip.oci.request import BlobRequest, ManifestRequest


class RegistryService(Protocol):
    @property
    def sheds_load(self) -> bool:
        """Whether clients have a registry to fall back to, so that an overloaded server may refuse them."""

    @property
    def ledgers(self) -> Mapping[Client, Ledger]:
        """Where to record the bytes that each kind of client is sent."""

    @property
    def logins(self) -> Logins | None:
        """None if the service never asks a client for its login."""

    @property
    def tag_lists(self) -> TagLists | None:
        """None if the service cannot know all of a repository's tags."""

    def locate(self, name: str, request: Request) -> tuple[str, str, Client]:
        """Return the registry and the repository that the `name` in a URL means, and the kind of client.

        Raises:
            InvalidReferenceError: the registry is invalid.
        """

    async def respond(
        self, parsed: ManifestRequest | BlobRequest, client: Client, exchange: Exchange, until_sent: ExitStack
    ) -> RegistryResponse:
        """Return the response to a valid request. A miss raises an exception."""

    async def decline(
        self, error: RegistryResponse, parsed: ManifestRequest | BlobRequest, exchange: Exchange
    ) -> RegistryResponse:
        """Return the response to send if `respond` has failed with `error`."""
