"""Combines what containerd's API, its files and a test pull show of its registry settings.

What the running containerd reports or does outranks its files, which may have changed or be other files.
"""

from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from spegel_gossip.interfaces.content import ContentStoreUnavailableError
from spegel_gossip.pullpath.containerd_config import config_toml
from spegel_gossip.pullpath.containerd_config.config_toml import (
    DEFAULT_DIRECTORIES,
    MIRRORS,
    PluginTable,
    RegistrySettings,
    Release,
)
from spegel_gossip.pullpath.containerd_config.files import (
    ConfigFiles,
    ReadFiles,
    Unseen,
    find_file,
    modified_at,
    read_files,
)
from spegel_gossip.pullpath.containerd_config.path_list import PathListTester
from spegel_gossip.stores.containerd.config import ContainerdConfig
from spegel_gossip.stores.containerd.service import ContainerdService
from spegel_gossip.stores.containerd.socket_diagnosis import diagnose_socket
from spegel_gossip.swarm.slots import DEFAULT_SLOTS
from spegel_gossip.util.node_files import is_in_pod
from spegel_gossip.util.textfiles import TextFileError


@dataclass(frozen=True, slots=True, kw_only=True)
class Configuration:
    """containerd's registry configuration, as reported by its API and as written in its files."""

    version: str
    release: Release
    target: PluginTable
    """The file and TOML table in which the operator should change the registry settings."""

    started_at: float | None = None
    """The modification time of the socket, which tells one run of containerd from the next."""

    reported: RegistrySettings | None = None
    """The registry settings from containerd's API. None if the API omits them (containerd 2.0 to 2.3)."""

    written: RegistrySettings | None = None
    """The registry settings in containerd's configuration files, or None if the files are unreadable.

    containerd applies changes to these files only when it restarts. Also None if it runs with
    `registry.mirrors` that they lack.
    """

    exported_path: str = ""
    """`config_path` from the API of containerd 2.4, even if it is unknown whether containerd splits it."""

    unseen: Unseen | None = None
    """Set if containerd may have other settings than `written`. A setting that is not there is unknown."""

    loaded_registry: Mapping[str, Any] | None = field(default=None, repr=False)
    """The `registry` table that CRI has loaded at its start, with its passwords. None if it is unknown."""

    has_unseen_mirrors: bool = False
    """Whether containerd runs with `registry.mirrors`, whose hosts the mirror may not know."""

    has_main_file: bool = True

    conflicting_files: tuple[str, ...] = ()
    """The files with settings that conflict with `config_path`."""

    is_list_untested: bool = False
    """Whether a pull has failed to show how containerd reads its `config_path` list."""

    has_cri: bool = True

    has_destination_policy: bool = False
    """True in any mode, because CRI's local pulls and `ctr` have switches of their own."""

    text: str | None = field(default=None, repr=False)
    """The text of the configuration file to edit, or None if unreadable. The text may hold passwords."""

    @property
    def known(self) -> RegistrySettings | None:
        """The registry settings reported by containerd's API, falling back to the configuration files."""
        return self.reported or self.written

    @property
    def is_guessed(self) -> bool:
        """Whether `known` rests on files alone, and others may override them."""
        return self.reported is None and self.unseen is not None

    @property
    def caveat(self) -> str:
        """What a remedy must add if it rests on the files."""
        if self.unseen is None:
            return ""
        return (
            f". The mirror does not know all of containerd's settings ({self.unseen.reason}), "
            "so check that no other file overrides this one"
        )

    @property
    def doubtful_directories(self) -> list[Path]:
        """The later directories of a list that containerd seems to ignore, by files that may not be its own.

        A pod cannot see whether containerd was started with another file.
        """
        known, written = self.known, self.written
        if known is None or known.link_target is None:
            return []
        is_confirmed = written and written.config_path == known.config_path and not self.unseen
        is_assumed = self.is_list_untested or (is_in_pod() and not self.has_main_file)
        return [] if is_confirmed and not is_assumed else config_toml.split_path(known.config_path)[1:]

    def with_links(self) -> Configuration:
        """Return a copy with `is_linked` refreshed: whether `config_path` resolves through a symlink."""
        reported, written = (
            settings and config_toml.with_link(settings) for settings in (self.reported, self.written)
        )
        return replace(self, reported=reported, written=written)


def has_destination_policy(service: ContainerdService) -> bool:
    return "destination_policy" in service.plugin_exports("io.containerd.transfer.v1", "local")


def read_configuration(
    service: ContainerdService,
    address: Path,
    hosts_dirs: Sequence[Path],
    tester: PathListTester | None = None,
) -> Configuration | None:
    """Read containerd's registry configuration from its API and its files.

    This call blocks. It returns None if containerd's version cannot be parsed.

    Raises:
        ContentStoreUnavailableError: containerd is unavailable.
    """
    started_at = _start_time(address)
    version = service.version()
    release = config_toml.parse_release(version)
    if release is None:
        return None
    configuration = Configuration(
        version=version,
        release=release,
        started_at=started_at,
        target=config_toml.default_table(release),
        unseen=Unseen("its file was not found"),
        has_destination_policy=has_destination_policy(service),
    )
    files: ConfigFiles = ()
    try:
        if (found := find_file(address, hosts_dirs)) is not None:
            read = read_files(*found, version)
            configuration, files = _with_files(configuration, read, *found), read.files
    except (OSError, TextFileError) as exc:
        configuration = replace(configuration, unseen=Unseen.of(exc))
    if (status := service.cri_config()) is None:
        return replace(configuration, has_cri=False).with_links()
    configuration = _with_reports(configuration, service, status, files)
    return _with_test(configuration, service, tester or PathListTester(), files).with_links()


def _start_time(address: Path) -> float | None:
    """Return when containerd read its files, which is when it created its socket."""
    with suppress(OSError):
        return address.stat().st_mtime
    return None


def _with_files(configuration: Configuration, read: ReadFiles, main: Path, root: Path) -> Configuration:
    release, files = configuration.release, read.files
    table = config_toml.table_to_edit(release, files, file=main)
    target = _editable(table, release, main, root)
    written, started_at = config_toml.from_files(release, files), configuration.started_at
    is_loaded = started_at is not None and all(modified_at(file, root) <= started_at for file, _ in files)
    return replace(
        configuration,
        target=target,
        written=written,
        loaded_registry=written.table if is_loaded else None,
        unseen=read.unseen,
        has_main_file=main in dict(files),
        conflicting_files=tuple(
            _editable(replace(table, file=str(file[0])), release, main, root).file
            for file in files
            if config_toml.from_files(release, [file]).conflicts
        ),
        text=config_toml.read_text(target, root),
    )


def _editable(table: PluginTable, release: Release, main: Path, root: Path) -> PluginTable:
    return config_toml.redirect_to_drop_in(config_toml.redirect_to_template(table, root), release, main, root)


def _with_reports(
    configuration: Configuration, service: ContainerdService, status: Mapping[str, Any], files: ConfigFiles
) -> Configuration:
    """Add what containerd's API reports, and distrust the files if it contradicts them."""
    written, unseen = configuration.written, configuration.unseen
    if reported := config_toml.from_status(status):
        in_use = config_toml.deprecated_in(reported.table)
    else:
        in_use = config_toml.deprecated_by(service.deprecations())
    if written and not unseen and (differing := in_use ^ config_toml.deprecated_in(written.table)):
        unseen = Unseen(f"its {min(differing)} differs from that in the files that the mirror sees")
    has_unseen_mirrors = reported is None and unseen is not None and MIRRORS in in_use
    if has_unseen_mirrors and written and not written.mirrors:
        written = None  # Its config_path is not the running one.
    loaded_registry = None if unseen else configuration.loaded_registry
    if reported:
        loaded_registry = reported.table
    exported = config_toml.from_exports(service.plugin_exports("io.containerd.cri.v1", "images"))
    if reported is None and exported is not None:
        rest = config_toml.from_files(configuration.release, files)
        reported = replace(
            exported,
            accepts_path_list=rest.accepts_path_list or exported.accepts_path_list,
            download_slots=rest.download_slots,
            mirrors={} if exported.config_path else rest.mirrors,
        )
    return replace(
        configuration,
        reported=reported,
        written=written,
        exported_path=exported.config_path if exported else "",
        unseen=unseen,
        loaded_registry=loaded_registry,
        has_unseen_mirrors=has_unseen_mirrors,
    )


def _with_test(
    configuration: Configuration, service: ContainerdService, tester: PathListTester, files: ConfigFiles
) -> Configuration:
    """Correct the settings that depend on how containerd pulls, if they could differ."""
    release, known = configuration.release, configuration.known
    if known is None or release < config_toml.WITH_TRANSFER:
        return configuration
    may_have_other_slots = not known.accepts_path_list and (
        known.download_slots != DEFAULT_SLOTS or config_toml.may_select_local_pull(release, files)
    )
    if ":" not in known.config_path and not (known.config_path and may_have_other_slots):
        return configuration
    is_split = tester.is_split(service, known.config_path)
    running = config_toml.from_files(release, files, pulls_locally=tester.pulls_locally)
    known = replace(
        known,
        accepts_path_list=known.accepts_path_list if is_split is None else is_split,
        download_slots=running.download_slots,
    )
    configuration = replace(configuration, is_list_untested=is_split is None)
    if configuration.reported is None:
        return replace(configuration, written=known)
    written = configuration.written
    if written is None and known.link_target and not config_toml.with_link(known).is_linked:
        return replace(configuration, reported=None)
    if written and is_split:
        written = replace(written, accepts_path_list=True)
    return replace(configuration, reported=known, written=written)


def read_once(address: Path, hosts_dirs: Sequence[Path]) -> Configuration | None:
    """Connect to containerd and read its configuration. Return None if it does not respond. This blocks."""
    if diagnose_socket(address) is None:
        config = ContainerdConfig(address=address)
        with suppress(ContentStoreUnavailableError), closing(ContainerdService(config)) as service:
            return read_configuration(service, address, hosts_dirs)
    return None


def search_path(configuration: Configuration | None, hosts_dirs: Sequence[Path]) -> tuple[Path, ...]:
    """Return the directories in which containerd may look for hosts.toml, in order.

    In doubt the list is the longer one, because a new folder hides those of later directories.
    """
    given = {config_toml.stable_path(path): path for path in hosts_dirs}
    found: Sequence[Path] = ()
    if configuration is not None and configuration.has_cri:
        known = configuration.known
        found = config_toml.split_path(known.config_path if known else configuration.exported_path)
        if known and known.link_target and not configuration.doubtful_directories:
            found = found[:1]
    if given.keys().isdisjoint(found):
        found = DEFAULT_DIRECTORIES if [*given] == [DEFAULT_DIRECTORIES[0]] else [*given]
    return tuple(dict.fromkeys(given.get(path, path) for path in found))
