"""`spegel-gossip serve`: a read-only registry over a layout, whose images answer to all their names."""

from __future__ import annotations

import socket
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from threading import Lock

import click
import trio

from spegel_gossip.cli.layouts import HUB_PREFIX, opened_layout, short_tag_of
from spegel_gossip.cli.output import say
from spegel_gossip.cli.run import configure_logs, ending_signals
from spegel_gossip.config.values import LogFormat, LogLevel, named, parse_listen_address
from spegel_gossip.errors import one_failure
from spegel_gossip.net.splice.pump import Pump
from spegel_gossip.node.listeners import listen as listen_at
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.reference import DEFAULT_TAG, TagName
from spegel_gossip.registry.alone import Nobody
from spegel_gossip.registry.rules import RegistryConfig
from spegel_gossip.registry.server import RegistryServer
from spegel_gossip.stores.content import ContentEvent, ContentNotFoundError, TagChanged
from spegel_gossip.stores.layout.directory import LayoutDirectory, in_thread
from spegel_gossip.stores.layout.index import NamedEntry, images_of
from spegel_gossip.stores.layout.store import ImagesStore
from spegel_gossip.util.health import Health

DEFAULT_LISTEN = "127.0.0.1:5000"
ANY_REGISTRY = "any.invalid"
"""Stands for the registry of a client that names none: it asks this one."""

ANY_REPOSITORY = ""
"""Stands for the repository of an image that has only a tag."""

DRAIN_TIMEOUT = 25.0
"""Seconds that answers under way get after Ctrl-C; a second one ends them."""


@click.command("serve")
@click.argument("layout", metavar="DIR", type=click.Path(path_type=Path))
@click.option(
    "--listen",
    metavar="ADDRESS:PORT",
    default=DEFAULT_LISTEN,
    show_default=True,
    help="Where to serve; whoever reaches it can read every image of the layout.",
)
def serve(layout: Path, listen: str) -> None:
    """Serve the images of the OCI image layout DIR as a registry that takes no pushes.

    DIR may be an archive of a layout too, or of `docker save`.

    An image is found by the name that the layout keeps it under, with or without its
    registry: docker.io/library/nginx:latest as 127.0.0.1:5000/library/nginx:latest, or as
    127.0.0.1:5000/docker.io/library/nginx:latest. Images that come into the layout later
    are served too.
    """
    address = named("--listen", parse_listen_address, listen)
    configure_logs(LogLevel.INFO, LogFormat.CONSOLE)
    with opened_layout(layout) as directory:
        store = ServedLayout(directory)
        listed = store.listed()
        listener = listen_at("--listen", address)
        say(f"serving {layout} at http://{address}; Ctrl-C stops it")
        for name in listed:
            say(f"  {address}/{name}")
        with one_failure():
            trio.run(_run, store, listener)


async def _run(store: ServedLayout, listener: socket.socket) -> None:
    nobody, pump = Nobody(), Pump()
    registry = RegistryServer(
        listener,
        store=store,
        router=nobody,
        fetcher=nobody,
        health=lambda: _health(store),
        filters=ContentFilter(),
        config=RegistryConfig(default_registry=ANY_REGISTRY),
        pump=pump,
        tags_of=store.tags_of,
    )
    try:
        with trio.open_signal_receiver(*ending_signals()) as signals:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(store.run, _ignore)
                await nursery.start(registry.run)
                await anext(signals)
                nursery.start_soon(_wind_up, registry, nursery.cancel_scope)
                await anext(signals)
                nursery.cancel_scope.cancel()
    finally:
        pump.close()


async def _wind_up(registry: RegistryServer, everything: trio.CancelScope) -> None:
    with trio.move_on_after(DRAIN_TIMEOUT):
        await registry.drain()
    everything.cancel()


async def _ignore(event: ContentEvent) -> None:
    """Do nothing: there is nobody to tell."""


def _health(store: ServedLayout) -> Health:
    availability = store.availability()
    return Health(availability.is_readable, (availability.reason,) if availability.reason else ())


class ServedNames:
    """Finds the images of an index by full names, by shorter ones and by tags alone."""

    def __init__(self, images: Iterable[NamedEntry]) -> None:
        """Sort all names once: an index may have tens of thousands."""
        self._images: dict[str, dict[str, list[NamedEntry]]] = {}
        """By repository and tag. Under `ANY_REPOSITORY` are those that have a tag and no other name."""
        listed: list[str] = []
        for entry in sorted(images, key=lambda one: one.updated_at or 0.0, reverse=True):
            # A tag beside a full name is that one's, and not any repository's.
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
        """What each image can be asked for as, without the address of the registry."""

    def find(self, name: TagName) -> Iterator[NamedEntry]:
        """Return the images that a name may mean, the likeliest first, then the newest."""
        for images in self._images_of(name.registry, name.repository):
            yield from images.get(name.tag, ())

    def tags_of(self, registry: str, repository: str) -> set[str]:
        """Return the tags with which `find` finds an image in a repository."""
        return {tag for images in self._images_of(registry, repository) for tag in images}

    def _images_of(self, registry: str, repository: str) -> Iterator[Mapping[str, list[NamedEntry]]]:
        """Return the images by tag that a repository may mean, the likeliest first."""
        spellings = [f"{registry}/{repository}"]
        if registry == ANY_REGISTRY:
            # As the mirror of another it must not answer with an image of a third.
            spellings += [repository, ANY_REPOSITORY]
        return (self._images[spelling] for spelling in spellings if spelling in self._images)


def _is_bare(name: str) -> bool:
    # The image specification's own use of such a name: a tag without a repository, which is any.
    return not set(name) & set("/:@")


def _spellings(tag: TagName) -> Iterator[tuple[str, str]]:
    """Return how a client may write repository and tag: it cannot say which other registry they were in."""
    for repository in (tag.repository, tag.repository.removeprefix(HUB_PREFIX)):
        yield f"{tag.registry}/{repository}", tag.tag
        yield repository, tag.tag


class ServedLayout(ImagesStore):
    """A layout store whose tags answer to all their names, from the first moment on.

    What another program wrote has to be hashed before it is given away. A tag waits for its manifest
    alone, and whoever asks for a layer for that layer.
    """

    def __init__(self, root: Path) -> None:
        """Name the directory; nothing is read yet."""
        super().__init__(root)
        self._directory = LayoutDirectory(root)
        self._lock = Lock()
        self._read: tuple[object, ServedNames] = None, ServedNames(())

    def names(self) -> ServedNames:
        """Return the names in the index, read again whenever somebody has written it: for worker threads.

        Raises:
            ContentStoreUnavailableError: it cannot be read.
        """
        with self._lock:
            signature, known = self._directory.index_signature(), self._read
            if signature is None or signature != known[0]:
                images = images_of(self._directory.read_index(), self._directory.content)
                self._read = signature, ServedNames(images)
            return self._read[1]

    def listed(self) -> list[str]:
        """Return what the images can be asked for as.

        Raises:
            ContentStoreUnavailableError: the index cannot be read.
        """
        return self.names().listed

    async def tags_of(self, registry: str, repository: str) -> set[str]:
        """Return the tags of a repository that `resolve` knows."""
        names = await in_thread(self.names)
        return names.tags_of(registry, repository)

    async def resolve(self, name: TagName) -> TagChanged:
        """Return what a tag names, if its manifest is here."""
        names = await in_thread(self.names)
        for entry in names.find(name):
            try:
                await self.size(entry.target.digest)
            except ContentNotFoundError:
                continue
            return TagChanged(name, entry.target, entry.updated_at or 0.0)
        raise ContentNotFoundError(name)
