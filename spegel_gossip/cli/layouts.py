"""Opens OCI image layouts and archives for the commands, finds images in them, and implements `gc`."""

import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import click
lazy import trio

from spegel_gossip.cli.output import Duration, json_option, print_json, print_line
from spegel_gossip.errors import ConfigError
from spegel_gossip.interfaces.content import ContentStoreUnavailableError
from spegel_gossip.oci.errors import InvalidReferenceError
from spegel_gossip.oci.reference import Reference, TagName
from spegel_gossip.stores.layout.collection import DEFAULT_GRACE
from spegel_gossip.stores.layout.directory import LayoutDirectory
from spegel_gossip.stores.layout.index import NamedEntry, images_of
from spegel_gossip.util.findings import format_bytes
from spegel_gossip.util.paths import exists, is_dir, is_file
lazy from spegel_gossip.cli.run import run_interruptible
lazy from spegel_gossip.client.progress import tell_nobody, wait_for
lazy from spegel_gossip.stores.layout.archive import unpack
lazy from spegel_gossip.stores.layout.writer import LayoutWriter

STANDARD_INPUT = Path("/dev/stdin")

HUB_PREFIX = "library/"
"""The prefix that Docker Hub adds to short repository names: `nginx` means `library/nginx`."""

NOTICE_DELAY = 5.0
"""Seconds after which a "still waiting" notice is printed while an archive is being unpacked."""

MAX_LISTED = 10
"""Maximum number of images listed in an error message."""


@contextmanager
def opened_layout(path: Path, *, is_silent: bool = False) -> Iterator[Path]:
    """Yield a layout's directory, unpacking an archive into a temporary one.

    `path` is a directory, an archive, or `-` for an archive on standard input.

    Raises:
        ConfigError: `path` is `-` and standard input is a terminal.
        ContentStoreUnavailableError: the path is missing or is not a valid archive.
        click.exceptions.Exit: the user interrupted the unpacking.
    """
    if path == Path("-"):
        if sys.stdin.isatty():
            raise ConfigError(
                "`-` reads from standard input: pipe an archive into this command, or pass a file name"
            )
        path = STANDARD_INPUT
    # An archive may come through a pipe: `docker save app | spegel-gossip push - …`.
    if not exists(path):
        raise ContentStoreUnavailableError(
            f"{path} does not exist: specify an OCI image layout directory or archive"
        )
    if is_dir(path):
        yield path
        return

    with tempfile.TemporaryDirectory(prefix="spegel-gossip-") as directory:

        async def work() -> None:
            check = trio.from_thread.check_cancelled
            # A read from a pipe can block forever, so its thread must be abandoned on cancellation.
            is_pipe = not is_file(path)
            await wait_for(
                lambda: trio.to_thread.run_sync(
                    lambda: unpack(path, Path(directory), check_cancelled=check), abandon_on_cancel=is_pipe
                ),
                f"{path} to be unpacked",
                tell=tell_nobody if is_silent else partial(print_line, err=True),
                patient_for=NOTICE_DELAY,
            )

        run_interruptible(work, interrupt_message=lambda: "interrupted: the unpacked files were removed")
        yield Path(directory)


def find_image(
    layout: Path, reference: Reference, image: str | None, *, display_name: str = ""
) -> NamedEntry:
    """Return the image in a layout that `push` should upload.

    `image`, if given, is the image's name or digest in the layout. Otherwise the image whose name matches
    `reference` is chosen, or else the layout's only image. `display_name` is the layout's name in messages.

    Raises:
        ConfigError: no image or several images match.
        ContentStoreUnavailableError: the layout cannot be read.
    """
    directory = LayoutDirectory(layout)
    index = directory.read_index()
    for fault in index.faults[:MAX_LISTED]:
        print_line(f"{display_name or layout}: index.json: {fault}", err=True)
    entries = images_of(index, directory.content)
    if image is not None:
        found = [entry for entry in (*entries, *index.entries) if _has_name(entry, image)]
    else:
        tag = reference.tag_name
        found = (
            [entry for entry in entries if tag in _tags_of(entry)]
            # An image is usually pushed to a different registry than it came from.
            or [entry for entry in entries if _path_of(tag) in map(_path_of, _tags_of(entry))]
            # A bare tag matches any repository, unless the entry also has a full name.
            or [entry for entry in entries if entry.names == (reference.tag,)]
            or list(entries)
        )
    if len({entry.target.digest for entry in found}) == 1:
        return found[0]
    listed = [(*entry.names, str(entry.target.digest))[0] for entry in entries]
    available = ", ".join(listed[:MAX_LISTED]) + (" ..." if len(listed) > MAX_LISTED else "") or "none"
    raise ConfigError(
        f"--image: specify which image of {display_name or layout} to push; available: {available}"
    )


def _has_name(entry: NamedEntry, image: str) -> bool:
    return image in {*entry.names, str(entry.target.digest)} or short_tag_of(image) in _tags_of(entry)


def _tags_of(entry: NamedEntry) -> list[TagName]:
    return [tag for name in entry.names if (tag := short_tag_of(name)) is not None]


def _path_of(tag: TagName | None) -> tuple[str, str] | None:
    """Return (repository, tag) without the registry or Docker Hub's `library/` prefix."""
    return None if tag is None else (tag.repository.removeprefix(HUB_PREFIX), tag.tag)


def short_tag_of(name: str) -> TagName | None:
    """Parse a possibly abbreviated image name, such as `busybox:1.36`, into a fully qualified tag.

    The registry defaults to Docker Hub. Return None if the name is invalid or contains a digest.
    """
    if "@" in name:
        return None
    try:
        return Reference.parse(name).tag_name
    except InvalidReferenceError:
        return None


def mount_candidates(layout: Path, entry: NamedEntry, reference: Reference) -> list[str]:
    """Return repositories from which `push` may be able to mount blobs instead of uploading them.

    They are taken from the image's other names in the layout, and are on the same registry as `reference`.
    """
    entries = LayoutDirectory(layout).read_index().entries
    tags = [other.tag for other in entries if other.target.digest == entry.target.digest]
    found = [
        tag.repository
        for tag in tags
        if tag is not None and tag.registry == reference.registry and tag.repository != reference.repository
    ]
    return list(dict.fromkeys(found))


@click.command("gc")
@click.argument("layout", metavar="DIR", type=click.Path(path_type=Path))
@click.option(
    "--grace",
    metavar="DURATION",
    type=Duration(min=0),
    default=f"{DEFAULT_GRACE:g}s",
    show_default=True,
    help="Keep the blobs that any pull has used within this time. This protects a running pull, whose blobs "
    "are unreferenced until it finishes.",
)
@json_option
def gc(layout: Path, grace: float, as_json: bool) -> None:
    """Remove unreferenced blobs and abandoned downloads from the OCI image layout DIR.

    It is safe to run while a node serves the layout or pulls are in progress.
    """
    if is_file(layout):
        raise ConfigError(f"{layout} is a file: unpack the archive, and pass the directory")
    if not is_dir(layout):
        raise ConfigError(f"there is no directory {layout}: specify the path of an OCI image layout")

    collected = run_interruptible(
        lambda: LayoutWriter(layout, time.time).gc(grace=grace),
        interrupt_message=lambda: "garbage collection was interrupted: no referenced content was removed",
    )
    if as_json:
        print_json(
            {
                "blobs": [str(digest) for digest in collected.blobs],
                "bytes": collected.bytes,
                "ingests": len(collected.ingests),
            }
        )
    else:
        print_line(
            f"{layout}: removed {len(collected.blobs)} blobs ({format_bytes(collected.bytes)}) and "
            f"{len(collected.ingests)} interrupted downloads"
        )
