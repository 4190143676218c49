"""`spegel-gossip serve`: serves an image layout as a read-only registry."""

import socket
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from threading import Lock

import click
import trio

from spegel_gossip.cli.layouts import HUB_PREFIX, opened_layout, short_tag_of
from spegel_gossip.cli.output import print_line
from spegel_gossip.cli.run import configure_logs, termination_signals
from spegel_gossip.config.values import LogFormat, LogLevel, named, parse_listen_address
from spegel_gossip.endpoint.server import RegistryServer
from spegel_gossip.endpoint.standalone import StandaloneRegistry
from spegel_gossip.errors import one_failure
from spegel_gossip.interfaces.content import ContentEvent, ContentNotFoundError, TagChanged
from spegel_gossip.net.streaming.pump import Pump
from spegel_gossip.node.listeners import listen as listen_at
from spegel_gossip.oci.reference import DEFAULT_TAG, TagName
from spegel_gossip.stores.layout.directory import LayoutDirectory, in_thread
from spegel_gossip.stores.layout.index import NamedEntry, images_of
from spegel_gossip.stores.layout.store import IndexServingStore
from spegel_gossip.util.health import Health

DEFAULT_LISTEN = "127.0.0.1:5000"
ANY_REGISTRY = "any.invalid"
"""Placeholder registry name for requests that do not name a registry in the `ns` query parameter."""

ANY_REPOSITORY = ""
"""Placeholder repository for images whose only name is a tag, such as `v1`."""

DRAIN_TIMEOUT = 25.0
"""Seconds allowed for active responses to finish after Ctrl-C. A second Ctrl-C aborts them."""


@click.command("serve")
@click.argument("layout", metavar="DIR", type=click.Path(path_type=Path))
@click.option(
    "--listen",
    metavar="ADDRESS:PORT",
    default=DEFAULT_LISTEN,
    show_default=True,
    help="Address to listen on. Anyone who can reach it can read every image in the layout.",
)
def serve(layout: Path, listen: str) -> None:
    """Serve the OCI image layout DIR as a read-only registry.

    DIR can also be a layout archive or a `docker save` archive. Images are served under their stored names,
    with or without the registry: docker.io/library/nginx:latest is available as
    127.0.0.1:5000/library/nginx:latest and as 127.0.0.1:5000/docker.io/library/nginx:latest. Images added
    later are served too.
    """
    address = named("--listen", parse_listen_address, listen)
    configure_logs(LogLevel.INFO, LogFormat.CONSOLE)
    with opened_layout(layout) as directory:
        store = ServedLayout(directory)
        listed = store.listed()
        listener = listen_at("--listen", address)
        print_line(f"serving {layout} at http://{address}; press Ctrl-C to stop")
        for name in listed:
            print_line(f"  {address}/{name}")
        with one_failure():
            trio.run(_run, store, listener)


async def _run(store: ServedLayout, listener: socket.socket) -> None:
    service = StandaloneRegistry(store, store.tags_of, default_registry=ANY_REGISTRY)
    registry = RegistryServer(listener, service, health=lambda: _health(store), pump=Pump())
    with trio.open_signal_receiver(*termination_signals()) as signals:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(store.run, _ignore)
            await nursery.start(registry.run)
            await anext(signals)
            nursery.start_soon(_drain, registry, nursery.cancel_scope)
            await anext(signals)
            nursery.cancel_scope.cancel()


async def _drain(registry: RegistryServer, scope: trio.CancelScope) -> None:
    with trio.move_on_after(DRAIN_TIMEOUT):
        await registry.drain()
    scope.cancel()


async def _ignore(event: ContentEvent) -> None:
    """Ignore a change to the layout's content, because `serve` has no cluster to notify."""


def _health(store: ServedLayout) -> Health:
    availability = store.availability()
    return Health(availability.is_readable, (availability.reason,) if availability.reason else ())


class ServedNames:
    """Looks up the images of an OCI layout by name, with or without the registry, or by tag alone."""

    def __init__(self, images: Iterable[NamedEntry]) -> None:
        """Index the images by name. A linear search would be too slow for tens of thousands of images."""
        self._images: dict[str, dict[str, list[NamedEntry]]] = {}
        """The images by repository and then by tag. Images named only by a tag are under `ANY_REPOSITORY`."""
        listed: list[str] = []
        for entry in sorted(images, key=lambda image: image.updated_at or 0.0, reverse=True):
            # A bare tag matches any repository only if the entry has no full name.
            bare = (entry.names or [DEFAULT_TAG]) if all(map(_is_bare, entry.names)) else []
            bare = [name for name in bare if short_tag_of(f"any-name:{name}") is not None]
            tags = {name: tag for name in entry.names if (tag := short_tag_of(name)) is not None}
            spellings = [(ANY_REPOSITORY, name) for name in bare]
            spellings += [spelling for tag in tags.values() for spelling in _spellings(tag)]
            for repository, tag_alone in dict.fromkeys(spellings):
                self._images.setdefault(repository, {}).setdefault(tag_alone, []).append(entry)
            full = [f"{tag.repository}:{tag.tag}" for name, tag in tags.items() if name not in bare]
            listed += [*full, *(f"any-name:{name}" for name in bare)][:1]
        self.listed = list(dict.fromkeys(listed))
        """One `repository:tag` name for each image, as printed at startup."""

    def find(self, name: TagName) -> Iterator[NamedEntry]:
        """Yield the images that match a name, most specific match first, then newest first."""
        for images in self._images_of(name.registry, name.repository):
            yield from images.get(name.tag, ())

    def tags_of(self, registry: str, repository: str) -> set[str]:
        return {tag for images in self._images_of(registry, repository) for tag in images}

    def _images_of(self, registry: str, repository: str) -> Iterator[Mapping[str, list[NamedEntry]]]:
        """Yield a repository's images as `{tag: images}` mappings, most specific match first.

        Images stored as `registry/repository` come first. If the request named no registry, they are followed
        by those that match `repository`, and then by those named only by a tag.
        """
        spellings = [f"{registry}/{repository}"]
        if registry == ANY_REGISTRY:
            # Only for direct requests: a mirror of one registry must not serve another's image.
            spellings += [repository, ANY_REPOSITORY]
        return (self._images[spelling] for spelling in spellings if spelling in self._images)


def _is_bare(name: str) -> bool:
    # The image specification uses the name annotation for a bare tag, without a repository.
    return not set(name) & set("/:@")


def _spellings(tag: TagName) -> Iterator[tuple[str, str]]:
    """Yield the (repository, tag) pairs under which an image is served, with and without its registry."""
    for repository in (tag.repository, tag.repository.removeprefix(HUB_PREFIX)):
        yield f"{tag.registry}/{repository}", tag.tag
        yield repository, tag.tag


class ServedLayout(IndexServingStore):
    """The content store behind `serve`. It finds images with or without the registry in their name.

    The store does not wait for the layout to be scanned. Blobs written by other programs are verified on
    demand, and resolving a tag verifies only its manifest.
    """

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self._directory = LayoutDirectory(root)
        self._lock = Lock()
        self._read: tuple[object, ServedNames] = None, ServedNames(())

    def names(self) -> ServedNames:
        """Return the layout's images indexed by name, rereading `index.json` if it has changed.

        This blocks on disk I/O, so async code must call it in a worker thread.

        Raises:
            ContentStoreUnavailableError: `index.json` cannot be read.
        """
        with self._lock:
            signature, known = self._directory.index_signature(), self._read
            if signature is None or signature != known[0]:
                images = images_of(self._directory.read_index(), self._directory.content)
                self._read = signature, ServedNames(images)
            return self._read[1]

    def listed(self) -> list[str]:
        return self.names().listed

    async def tags_of(self, registry: str, repository: str) -> set[str]:
        names = await in_thread(self.names)
        return names.tags_of(registry, repository)

    async def resolve(self, name: TagName) -> TagChanged:
        """Look up the manifest that a tag points to. The manifest must be present in the layout."""
        names = await in_thread(self.names)
        for entry in names.find(name):
            try:
                await self.size(entry.target.digest)
            except ContentNotFoundError:
                continue
            return TagChanged(name, entry.target, entry.updated_at or 0.0)
        raise ContentNotFoundError(name)
