"""A containerd with its own root, state and socket, inside a node's namespace, and ctr to drive it."""

import hashlib
import re
import shutil
import signal
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from lab.images import Blob
from lab.network import Namespace
from lab.process import WAIT_TIMEOUT, CommandError, Process, run, tail, wait_until
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.stores.containerd.config import ContainerdConfig
from spegel_gossip.stores.containerd.service import ContainerdService

TOOLS = Path(__file__).resolve().parents[3] / ".tools"
"""Where scripts/make containerd leaves the versions it builds."""

OLDEST = "debian"
"""The system's containerd, which is 1.6 on Debian 12."""

NEWEST = "2.4.4"
SUPPORTED = (OLDEST, "1.7.36", "2.0.15", "2.1.9", "2.2.10", "2.3.9", NEWEST)

WITHOUT_POLICY = "2.4.3"
"""The last release that follows the mirror's redirects to a private address."""

BOTH = (OLDEST, NEWEST)
"""Versions for tests whose outcome depends on containerd's behaviour."""

ANY = (OLDEST,)
"""Versions for tests that need a containerd but do not depend on its version."""

_HASH_STEP = 4 * 1024 * 1024

# The CRI plugins are disabled by default, because they add half a second to each start.
_CRI = (
    "io.containerd.grpc.v1.cri",
    "io.containerd.cri.v1.images",
    "io.containerd.cri.v1.runtime",
    "io.containerd.podsandbox.controller.v1.podsandbox",
    "io.containerd.sandbox.controller.v1.shim",
)

# Plugins that are unused, or that need a CNI or a block device.
_NOT_WANTED = (
    "io.containerd.nri.v1.nri",
    "io.containerd.internal.v1.opt",
    "io.containerd.internal.v1.restart",
    "io.containerd.internal.v1.tracing",
    "io.containerd.tracing.processor.v1.otlp",
    "io.containerd.snapshotter.v1.aufs",
    "io.containerd.snapshotter.v1.btrfs",
    "io.containerd.snapshotter.v1.blockfile",
    "io.containerd.snapshotter.v1.devmapper",
    "io.containerd.snapshotter.v1.erofs",
    "io.containerd.snapshotter.v1.zfs",
)


def has_destination_policy(version: str) -> bool:
    """Return whether a release forbids the mirror's redirects to a private address, such as the lab's."""
    release = tuple(map(int, re.findall(r"\d+", version)[:3]))
    return release >= (2, 4, 4) or (2, 3, 9) <= release < (2, 4) or (2, 0, 15) <= release < (2, 1)


class ContainerdMissingError(RuntimeError):
    """The requested containerd version is not installed. The message explains how to install it."""


@dataclass(frozen=True)
class ContainerdBuild:
    """The `containerd` and `ctr` executables of one version."""

    version: str
    daemon: Path
    ctr: Path

    @property
    def has_transfer_service(self) -> bool:
        """Whether the kubelet's pulls go through the transfer service by default."""
        return self.is_at_least(2, 1)

    @property
    def locally(self) -> list[str]:
        """Flags that make `ctr` bypass the transfer service, which can truncate an archive."""
        return ["--local"] if self.is_at_least(2, 0) else []

    def is_at_least(self, major: int, minor: int) -> bool:
        return tuple(map(int, self.version.split(".")[:2])) >= (major, minor)


SYSTEM = Path("/usr/bin/containerd")


def containerd_versions() -> dict[str, ContainerdBuild]:
    """Return the system's containerd and the builds in `.tools/`, by version number."""
    found: dict[str, ContainerdBuild] = {}
    daemons = [*sorted(TOOLS.glob("containerd-*/containerd")), SYSTEM]
    for daemon in daemons:
        if daemon.exists() and daemon.with_name("ctr").exists():
            version = re.search(r"\b(\d+\.\d+\.\d+(?:-(?:beta|rc)\.\d+)?)", run(str(daemon), "--version"))
            if version:
                found.setdefault(version[1], ContainerdBuild(version[1], daemon, daemon.with_name("ctr")))
    return found


def containerd_build(version: str) -> ContainerdBuild:
    """Return the executables of a version. "debian" selects the system's containerd.

    Raises:
        ContainerdMissingError: if the version is not installed.
    """
    found = containerd_versions()
    if version == "debian":
        version = next((one for one, build in found.items() if build.daemon == SYSTEM), version)
    if version not in found:
        system = version in {"debian", "1.6.20"}
        remedy = "apt-get install containerd" if system else f"scripts/make containerd {version}"
        raise ContainerdMissingError(f"containerd {version} is not here ({', '.join(found)} are): {remedy}")
    return found[version]


class Containerd:
    """A containerd process and its data directory. The data survives `stop` and `kill`."""

    def __init__(self, build: ContainerdBuild, namespace: Namespace, directory: Path, hosts: Path) -> None:
        self.build = build
        self.namespace = namespace
        self.root = directory / "containerd"
        self.socket = directory / "run" / "containerd.sock"
        self.log = directory / "containerd.log"
        self.more_config = ""
        """TOML to append to the configuration at the next start."""

        self.environment: dict[str, str] = {}
        """Variables to set at the next start."""

        self.wrapper: Sequence[str] = ()
        """A command that the next start puts before containerd's."""

        self.has_cri = False
        """Whether the next start enables the CRI plugin."""

        self.config_path: str | None = str(hosts)
        """The CRI plugin's hosts directory or list of directories; None for containerd's default."""

        self.config_version = 2 if build.version.startswith("1.") else 3

        self._hosts = hosts
        self.config = directory / "containerd.toml"
        self._state = directory / "run" / "state"
        self._process: Process | None = None

    @property
    def content(self) -> Path:
        """The content store's directory."""
        return self.root / "io.containerd.content.v1.content"

    @property
    def process(self) -> Process:
        """The running containerd process."""
        if self._process is None:
            raise RuntimeError("containerd was not started")
        return self._process

    def begin_start(self) -> None:
        """Start containerd without waiting, so that several can start in parallel."""
        if self._process is not None:
            return
        self.socket.parent.mkdir(parents=True, exist_ok=True)
        left_out = _NOT_WANTED if self.has_cri else (*_CRI, *_NOT_WANTED)
        not_wanted = ", ".join(f'"{name}"' for name in left_out)
        self.config.write_text(
            f'version = {self.config_version}\nroot = "{self.root}"\nstate = "{self._state}"\n'
            f'disabled_plugins = [{not_wanted}]\n[grpc]\n  address = "{self.socket}"\n'
            '[debug]\n  level = "warn"\n' + self._cri_config() + self.more_config
        )
        argv = self.namespace.argv(*self.wrapper, str(self.build.daemon), "--config", str(self.config))
        self._process = Process(argv, log=self.log, environment=self.environment)

    def _cri_config(self) -> str:
        if not self.has_cri or self.config_path is None:
            return ""
        plugin = "io.containerd.grpc.v1.cri" if self.build.version.startswith("1.") else _CRI[1]
        return f'[plugins."{plugin}".registry]\n  config_path = "{self.config_path}"\n'

    def wait_ready(self) -> None:
        """Wait until containerd responds to ctr."""
        wait_until(
            self.is_answering,
            what=f"containerd {self.build.version} to answer",
            logs=[self.log],
            still_possible=self.process.is_running,
        )

    def start(self) -> None:
        """Start containerd unless it is running, and wait until it responds."""
        self.begin_start()
        self.wait_ready()

    def is_answering(self) -> bool:
        """Return whether containerd responds on its socket."""
        if not self.socket.exists():
            return False
        try:
            self.ctr("version")
        except CommandError:
            return False
        return True

    def stop(self) -> None:
        """Stop containerd with SIGTERM, if it is running."""
        if self._process is not None:
            self._process.stop()
            self._process = None

    def kill(self) -> None:
        """Kill containerd with SIGKILL. The socket file remains and refuses connections."""
        if self._process is not None:
            self._process.kill()
            self._process = None

    def ctr(self, *arguments: str, timeout: float = WAIT_TIMEOUT) -> str:
        """Run ctr on the node in the `k8s.io` namespace, and return its output."""
        return run(*self._ctr_argv(*arguments), timeout=timeout)

    def pull(
        self,
        reference: str,
        *,
        local: bool = False,
        arguments: Sequence[str] = (),
        hosts: Path | None = None,
        timeout: float = WAIT_TIMEOUT,
    ) -> None:
        """Pull and unpack an image through hosts.toml, using the transfer service if available.

        Args:
            local: bypass the transfer service
            arguments: additional flags for ctr
            hosts: a hosts directory to use instead of the node's

        Raises:
            CommandError: the pull failed.
        """
        run(*self._pull_argv(reference, local, arguments, hosts), timeout=timeout)

    def begin_pull(
        self, reference: str, *, log: Path, local: bool = False, arguments: Sequence[str] = ()
    ) -> Process:
        """Start a pull and return the process of ctr; its status is 0 when the pull succeeded."""
        return Process(self._pull_argv(reference, local, arguments), log=log)

    def fetch(self, reference: str, *, timeout: float = WAIT_TIMEOUT) -> None:
        """Pull without unpacking, for charts, signatures and other artifacts."""
        arguments = ("content", "fetch", "--all-platforms", "--hosts-dir", str(self._hosts), reference)
        self.ctr(*arguments, timeout=timeout)

    def ingest(self, blob: Blob, *, namespace: str = "k8s.io") -> None:
        """Add a blob to the content store, and protect it from garbage collection."""
        descriptor = Descriptor(Digest.parse(blob.digest), blob.size, blob.media_type)
        # `ctr content ingest` takes no lease, so a garbage collection could remove the blob before its label.
        lease = f"lab-{descriptor.digest.hex}"
        with closing(
            ContainerdService(ContainerdConfig(address=self.socket, namespace=namespace))
        ) as service:
            service.create_lease(lease)
            with closing(service.writer(descriptor, lease=lease)) as writer:
                writer.open()
                for chunk in blob.chunks():
                    writer.write(chunk)
                writer.commit()
            service.set_labels(descriptor.digest, {"containerd.io/gc.root": "1"})
            service.delete_lease(lease)

    def remove(self, *references: str) -> None:
        """Remove images and garbage-collect their content."""
        self.ctr("images", "rm", "--sync", *references)

    def collect_garbage(self) -> None:
        """Delete the unreferenced content now. containerd's own collection runs some time after a pull."""
        self.ctr("leases", "rm", "--sync", self.ctr("leases", "create").strip())

    def images(self) -> list[str]:
        """Return the names of all images."""
        return self.ctr("images", "ls", "-q").split()

    def digests(self) -> frozenset[str]:
        """Return the digests in the content store."""
        return frozenset(self.ctr("content", "ls", "-q").split())

    def blob_path(self, digest: str) -> Path:
        """Return the path of a committed blob."""
        algorithm, _, encoded = digest.partition(":")
        return self.content / "blobs" / algorithm / encoded

    def wrong_digests(self, digests: Iterable[str]) -> list[str]:
        """Return the given digests whose blobs are missing or corrupt."""
        listed = self.digests()
        return sorted(one for one in digests if one not in listed or self._digest_on_disk(one) != one)

    def ingested_bytes(self) -> int:
        """Return the bytes written so far by downloads in progress."""
        return sum(_size(path) for path in self.content.glob("ingest/*/data"))

    @contextmanager
    def starved(self, share: float) -> Iterator[None]:
        """Let containerd run for only a share of the time, as a CPU quota would."""
        process, done = self._process, threading.Event()

        def throttle() -> None:
            while not done.is_set():
                resumed_at = time.monotonic()
                process.signal(signal.SIGCONT)
                done.wait(0.1 * share)
                process.signal(signal.SIGSTOP)
                done.wait(min(1.0, (time.monotonic() - resumed_at) / share))
            process.signal(signal.SIGCONT)

        thread = threading.Thread(target=throttle)
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()

    def cpu_seconds(self) -> float:
        """Return the CPU time that containerd has used since it started."""
        return 0.0 if self._process is None else self._process.cpu_seconds()

    def describe(self) -> str:
        """Return containerd's version and the tail of its log."""
        return f"containerd {self.build.version}\n{tail(self.log)}"

    def delete(self) -> None:
        """Kill containerd and delete its data."""
        self.kill()
        shutil.rmtree(self.root, ignore_errors=True)

    def _ctr_argv(self, *arguments: str) -> list[str]:
        return self.namespace.argv(
            str(self.build.ctr), "--address", str(self.socket), "--namespace", "k8s.io", *arguments
        )

    def _pull_argv(
        self, reference: str, local: bool, arguments: Sequence[str] = (), hosts: Path | None = None
    ) -> list[str]:
        # Pull as the kubelet does. On 2.0, only `ctr` defaults to the transfer service.
        ways = self.build.locally if local or not self.build.has_transfer_service else []
        hosts_dir = str(hosts or self._hosts)
        return self._ctr_argv("images", "pull", *ways, "--hosts-dir", hosts_dir, *arguments, reference)

    def _digest_on_disk(self, digest: str) -> str:
        whole = hashlib.new(digest.partition(":")[0])
        with self.blob_path(digest).open("rb") as file:
            while chunk := file.read(_HASH_STEP):
                whole.update(chunk)
        return f"{whole.name}:{whole.hexdigest()}"


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0
