"""Checks whether containerd reads our hosts.toml, using its API, its configuration and its pulls.

If it does not, the finding gives the edit to make.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from pathlib import Path
from typing import Final, NoReturn

import structlog
import trio

from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import TagName
from spegel_gossip.stores.containerd import config_toml
from spegel_gossip.stores.containerd.config_patch import Edit, render_diff, restart_advice
from spegel_gossip.stores.containerd.config_toml import PluginTable, Registries, Release
from spegel_gossip.stores.containerd.service import ContainerdService, Link
from spegel_gossip.stores.content import (
    ContentEvent,
    ContentStoreUnavailableError,
    PartialChanged,
    TagChanged,
)
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.findings import Check, Finding, Level, some_of
from spegel_gossip.util.textfiles import TextFileError

log = structlog.get_logger(__name__)

ASK_INTERVAL: Final = 60.0
"""Seconds between checks. The files can change while containerd runs."""

RETRY_INTERVAL: Final = 1.0
"""Retry delay in seconds while containerd is starting."""

SETTLING_TIME: Final = 10.0
"""Seconds after startup during which pulls are ignored: they may predate the mirror."""

MAX_BEGUN: Final = 256
"""Limit on the ingests remembered until their image is complete."""

_PAST: Final = "images were pulled without any request to the mirror"


@dataclass(frozen=True, slots=True, kw_only=True)
class Configuration:
    """What is known of containerd's configuration."""

    version: str
    release: Release
    place: PluginTable
    """The table to edit."""

    told: Registries | None = None
    """The settings that the running containerd reports (1.x, and 2.4 or later)."""

    written: Registries | None = None
    """The settings in its files, if visible. It may not have loaded them yet."""

    has_cri: bool = True

    text: str | None = field(default=None, repr=False)
    """The content of `place.file`, if visible. It may hold passwords."""

    @property
    def known(self) -> Registries | None:
        """The best estimate of the settings in effect."""
        return self.told or self.written

    def with_links(self) -> Configuration:
        """Return a copy that reflects whether the `config_path` link exists now."""
        told, written = (one and config_toml.with_link(one) for one in (self.told, self.written))
        return replace(self, told=told, written=written)


def ask(service: ContainerdService, address: Path, hosts_dirs: Sequence[Path]) -> Configuration | None:
    """Query containerd and read its files; None if its version cannot be parsed. Blocks.

    Raises:
        ContentStoreUnavailableError: containerd is unavailable.
    """
    version = service.version()
    release = config_toml.parse_release(version)
    if release is None:
        return None
    written, text, place = None, None, config_toml.unseen_place(release)
    try:
        if (found := config_toml.find_file(address, hosts_dirs)) is not None:
            files = config_toml.read_files(*found)
            place = config_toml.as_edited(config_toml.place_in(release, files, file=found[0]), found[1])
            written = config_toml.of_files(release, files)
            text = config_toml.text_of(place, found[1])
    except (OSError, TextFileError):
        # The file is not readable by this user, or became invalid after containerd loaded it.
        pass
    status = service.cri_config()
    told = config_toml.of_status(status or {})
    exported = config_toml.of_exports(service.plugin_exports("io.containerd.cri.v1", "images"))
    if told is None and exported is not None:
        # Only the files show whether it reads a list.
        told = replace(exported, reads_lists=exported.reads_lists or (written or exported).reads_lists)
        if written is None and told.config_path and not config_toml.with_link(told).directories:
            told = None
    return Configuration(
        version=version,
        release=release,
        place=place,
        told=told,
        written=written,
        has_cri=status is not None,
        text=text,
    ).with_links()


def judge(
    configuration: Configuration | None,
    hosts_dirs: Sequence[Path],
    past: float | None,
    *,
    keeps_layers: bool = True,
) -> Iterator[Finding]:
    """Report whether containerd reads these directories, and whether layers are kept.

    Reports nothing if that is unknown; the first pull will show it. `hosts_dirs` is empty if we write no
    hosts.toml. `past` is the number of seconds for which pulls have bypassed the mirror.
    """
    if configuration is None:
        return
    written, known = configuration.written or Registries(), configuration.known
    if not configuration.has_cri:
        if written.config_path and written.excluding:
            yield Check.HOSTS_READ.fail(
                f"containerd {configuration.version} runs without its CRI plugin, since it rejects "
                f"config_path combined with {some_of(written.excluding)}",
                f"{_moving_out(configuration, written.excluding)}, and restart containerd",
            )
        return
    ours = [config_toml.settled(directory) for directory in hosts_dirs]
    read = known.directories if known else []
    if past is not None and (not ours or set(read) == set(ours)):
        remedy = "add the mirror to this platform's containerd settings, or give --write-hosts"
        if ours:
            remedy = (
                "restart containerd if config_path changed since it started, or check that the mirror's "
                "address is reachable on this node (with a hostPort, the CNI must forward it on 127.0.0.1)"
            )
        yield Check.HOSTS_READ.warn(
            f"containerd is bypassing the mirror: {_PAST}",
            f"if the pulls came from `ctr`, pass it --hosts-dir; otherwise {remedy}",
            age=past,
        )
    elif ours and (known is not None or past is not None):
        yield _reading(configuration, ours, read, past)
    if known is not None:
        yield _layers(configuration, known, keeps_layers=keeps_layers)


def _reading(
    configuration: Configuration, ours: Sequence[Path], read: Sequence[Path], past: float | None
) -> Finding:
    """Return whether containerd reads our directories, and else what to change."""
    known, written = configuration.known, configuration.written or Registries()
    joined, name = _joined(ours), f"containerd {configuration.version}"
    if set(read) == set(ours):
        how = f" through the link {known.config_path}" if known and known.is_linked else ""
        return Check.HOSTS_READ.ok(f"{name} reads {joined}{how}")
    if not set(read).isdisjoint(ours):
        return Check.HOSTS_READ.warn(
            f"{name} reads {_joined(read)}, but the mirror writes to {joined}, which may be overridden",
            f"give --hosts-dir {_joined(read)}",
        )
    if known is None:
        why = _PAST
    elif not known.config_path:
        why = "its config_path is not set"
    elif not read:
        why = f"it treats the list {known.config_path} as one path"
    else:
        # The default is a list.
        is_said = len(read) == 1 and known.config_path == written.config_path
        why = f"it reads {known.config_path}" + (f", as {configuration.place.file} says" if is_said else "")
    # Writing to a directory that containerd already reads avoids a restart.
    is_written = not set(ours).isdisjoint(written.directories)
    if read and not is_written:
        remedy, diff = f"give --hosts-dir {_joined(read)}", ""
    else:
        remedy, diff = _config_change(configuration, ours, is_written=is_written)
    return replace(
        Check.HOSTS_READ.fail(f"{name} does not read {joined}: {why}", remedy, age=past), diff=diff
    )


def _config_change(
    configuration: Configuration, ours: Sequence[Path], *, is_written: bool
) -> tuple[str, str]:
    """Return the change that makes containerd read our directories, in words and as a diff."""
    place, known = configuration.place, configuration.written or configuration.told or Registries()
    edits = [Edit(place.registry, "config_path", _joined(ours))]
    if len(ours) > 1 and configuration.release >= config_toml.WITH_TRANSFER:
        edits.append(_local_pull(place))
    remedy = _in_words(edits, place)
    if is_written:
        edits, remedy = [], f"{restart_advice(place.file)}: {place.file} already names the directory"
    if known.excluding:
        # No diff: applied on its own, it would take the node down.
        return (
            f"first {_moving_out(configuration, known.excluding)}: combined with config_path it disables "
            f"containerd's CRI plugin, and the node is NotReady. Then {remedy}"
        ), ""
    if known.link_target == ours[0]:
        remedy += "; `spegel-gossip hosts write --link` avoids the restart, unless others have files there"
    preamble = f"{config_toml.version_line(configuration.release)}\n"
    text = configuration.text
    return remedy, "" if text is None else render_diff(place.file, text, edits, preamble=preamble)


def _in_words(edits: Sequence[Edit], place: PluginTable) -> str:
    lines = " and ".join(f"{edit.line} under [{edit.table}] in {place.file}{place.note}" for edit in edits)
    return f"set {lines}, and {restart_advice(place.file)}"


def _moving_out(configuration: Configuration, excluding: Sequence[str]) -> str:
    return f"move {some_of(excluding)} from {configuration.place.file} to hosts.toml"


def _layers(configuration: Configuration, known: Registries, *, keeps_layers: bool) -> Finding:
    if not known.discards_layers:
        return Check.LAYERS_KEPT.ok("containerd keeps layers after unpacking them")
    if keeps_layers:
        return Check.LAYERS_KEPT.ok(
            "containerd is set to discard layers, so the mirror keeps those of new pulls"
        )
    edits = [Edit(configuration.place.images, "discard_unpacked_layers", value=False)]
    if ":" in known.config_path and configuration.release >= config_toml.WITH_TRANSFER:
        # Keeping layers switches pulls to the transfer service, which ignores a list.
        edits.append(_local_pull(configuration.place))
    return Check.LAYERS_KEPT.fail(
        "containerd discards layers after unpacking them, so this node has none to serve",
        f"remove --no-keep-layers, or {_in_words(edits, configuration.place)}. A discarded layer returns "
        "only after every image that uses it is removed (`crictl rmi`) and pulled again",
    )


def _local_pull(place: PluginTable) -> Edit:
    """Return the setting that makes containerd 2.1 and later read a list."""
    return Edit(replace(place, plugin=config_toml.NEW_PLUGIN).images, "use_local_image_pull", value=True)


def _joined(directories: Sequence[Path]) -> str:
    return ":".join(map(str, directories))


@dataclass(eq=False)
class ConfigurationFollower:
    """Reloads containerd's configuration on each reconnect, and detects pulls that bypass the mirror.

    containerd opens an ingest for each blob that it pulls, then requests it from the mirror. An image that
    arrives without any request therefore proves that hosts.toml is not read. Manifests are ignored,
    because imports write them in the same way.
    """

    link: Link
    address: Path
    """containerd's socket."""

    hosts_dirs: Sequence[Path]
    """The directories with our hosts.toml files; empty if we write none."""

    _: KW_ONLY
    keeps_layers: bool = True
    """Whether the mirror keeps the layers that containerd discards."""

    requests: Callable[[], int]
    """Returns the number of requests to the mirror since startup."""

    is_mirrored: Callable[[TagName], bool]
    """Whether containerd should ask this mirror for an image."""

    is_part: Callable[[Digest], Awaitable[bool]]
    """Whether a blob is here and is a config or a layer."""

    def __post_init__(self) -> None:
        self._configuration: Configuration | None = None
        self._told = ""
        self._begin()

    def _begin(self) -> None:
        """Reset the observations, after a start or a reconnect."""
        self._requests_before = self.requests()
        self._counts_from = trio.current_time() + SETTLING_TIME
        self._begun: BoundedTable[Digest, None] = BoundedTable(MAX_BEGUN)
        self._past_at: float | None = None

    async def run(self) -> NoReturn:
        """Reload the configuration periodically until cancelled."""
        while True:
            connection = self.link.connected
            pause = ASK_INTERVAL
            try:
                self._configuration = await self.link.ask(
                    lambda service: ask(service, self.address, self.hosts_dirs)
                )
                self._tell()
            except ContentStoreUnavailableError:
                # The store reports the outage.
                pause = RETRY_INTERVAL
            with trio.move_on_after(pause):
                await connection.wait()
                self._begin()

    async def on_content(self, event: ContentEvent) -> None:
        """Track pulls."""
        now = trio.current_time()
        match event:
            case PartialChanged(digest, status) if status.offset == 0 and now > self._counts_from:
                self._begun[digest] = None
            case TagChanged(name) if self._begun:
                begun = list(self._begun)
                self._begun.clear()
                if self.requests() == self._requests_before and self.is_mirrored(name):
                    for digest in begun:
                        if await self.is_part(digest):
                            self._past_at = self._past_at or now
                            return
            case _:
                pass

    @property
    def directories(self) -> Sequence[Path]:
        """Where containerd looks for hosts.toml, as far as it is known."""
        configuration = self._configuration
        if configuration is None or not configuration.has_cri:
            return ()
        return configuration.known.directories if configuration.known else ()

    def may_discard(self) -> bool:
        """Return False only if the running containerd is known to keep layers."""
        configuration = self._configuration
        if configuration is None:
            return True
        return configuration.has_cri and (configuration.known is None or configuration.known.discards_layers)

    def findings(self) -> Iterator[Finding]:
        """Return whether hosts.toml is read, and whether layers are kept."""
        past = None
        if self._past_at is not None and self.requests() == self._requests_before:
            past = trio.current_time() - self._past_at
        configuration = self._configuration and self._configuration.with_links()
        yield from judge(configuration, self.hosts_dirs, past, keeps_layers=self.keeps_layers)

    def _tell(self) -> None:
        """Log the reason for a bypass, once."""
        told = ""
        for one in self.findings():
            if one.check is Check.HOSTS_READ and one.level is Level.FAIL:
                told = one.summary
                if told != self._told:
                    log.warning("containerd is bypassing the mirror", reason=told, remedy=one.remedy)
        self._told = told
