"""A lab node: a network namespace, a containerd and a mirror process."""

import http.client
import json
import shlex
import signal
import socket
import ssl
import sys
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from prometheus_client.parser import text_string_to_metric_families

from lab.cgroups import mount_version_2
from lab.containerd import Containerd
from lab.cover import cover_in
from lab.network import API_SERVER_ADDRESS, Namespace
from lab.process import WAIT_TIMEOUT, CommandError, Process, awaiting_children, run, tail, wait_until

MIRROR_PORT = 21500
PEER_PORT = 21501
STATUS_PORT = 21502

SOME_KEY = f"sha256:{0:064x}"
"""An arbitrary key for querying ring owners. With up to three nodes, every node owns every key."""

PROGRAM = Path(sys.executable).with_name("spegel-gossip")
"""The installed console script beside the interpreter that runs the tests."""

# The environment of a Kubernetes pod. The lab drops all traffic to this address.
_ENVIRONMENT = {"KUBERNETES_SERVICE_HOST": API_SERVER_ADDRESS, "KUBERNETES_SERVICE_PORT": "443"}

# Drop the capabilities that let root bypass file permissions, as the mirror's container does.
_AS_IN_A_CONTAINER = ("setpriv", "--bounding-set=-dac_override,-dac_read_search", "--")


def metrics_in(namespace: Namespace) -> dict[str, float]:
    """Return the metrics of a namespace's mirror by sample name, each summed over its labels."""
    _, body = namespace.get("127.0.0.1", STATUS_PORT, "/metrics")
    sums: dict[str, float] = {}
    for family in text_string_to_metric_families(body.decode()):
        for sample in family.samples:
            sums[sample.name] = sums.get(sample.name, 0.0) + sample.value
    return sums


class Node:
    """A lab node. `start`, `stop`, `kill` and `cli` act on the mirror, not on containerd."""

    def __init__(
        self, name: str, namespace: Namespace, containerd: Containerd, directory: Path, hosts: Path, key: Path
    ) -> None:
        self.name = name
        self.namespace = namespace
        self.containerd = containerd
        self.directory = directory
        self.hosts = hosts
        self.log = directory / "node.log"
        self.seeds: list[str] = []
        self.writes_hosts = False
        self.program: Sequence[str] = (str(PROGRAM),)
        self.wrapper: Sequence[str] = ()
        """A command that `start` puts before the mirror's."""
        self.last_arguments: Sequence[str] = ()
        """Flags that `start` puts after the test's own, so that the test's rules match first."""
        self._key = key
        self._admin_socket = directory / "state" / "admin.sock"
        self._process: Process | None = None

    @property
    def address(self) -> str:
        """The node's address on the lab's network."""
        return self.namespace.address

    @property
    def process(self) -> Process:
        """The running mirror process."""
        if self._process is None:
            raise RuntimeError(f"node {self.name} was not started")
        return self._process

    def arguments(self) -> list[str]:
        """Return the default flags that `start` passes to `run`."""
        return [
            f"--node-name={self.name}",
            f"--advertise-address={self.address}",
            f"--state-dir={self.directory / 'state'}",
            f"--admin-socket={self._admin_socket}",
            f"--containerd-address={self.containerd.socket}",
            f"--containerd-root={self.containerd.root}",
            f"--hosts-dir={self.hosts}",
            "--write-hosts" if self.writes_hosts else "--no-write-hosts",
            # The schedule depends on the speed of the machine, and most tests assert exact byte counts.
            "--no-bypass-slow-peers",
            "--log-level=debug",
            "--log-format=console",
            *(f"--seed={seed}" for seed in self.seeds),
        ]

    def start(
        self,
        *arguments: str,
        seeds: Sequence[str] | None = None,
        with_key: bool = True,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        """Start the mirror without waiting for it.

        Args:
            arguments: additional flags for `run`, which override the defaults
            seeds: seed addresses; defaults to those of the previous start
            with_key: whether to pass the cluster key
        """
        if self._process is not None and self._process.is_running():
            raise RuntimeError(f"node {self.name} is already running")
        if seeds is not None:
            self.seeds = list(seeds)
        (self.directory / "state").mkdir(mode=0o700, exist_ok=True)
        key = [f"--cluster-key-file={self._key}"] if with_key else []
        flags = [*self.arguments(), *key, *arguments, *self.last_arguments]
        cgroups = ("sh", "-ec", f'{shlex.join(mount_version_2())}; exec "$@"', "sh")
        argv = self.namespace.argv(*cgroups, *self.wrapper, *_AS_IN_A_CONTAINER, *self.program, "run", *flags)
        self._process = Process(argv, log=self.log, environment={**_ENVIRONMENT, **(environment or {})})

    def stop(self) -> int:
        """Stop the mirror with SIGTERM and return its exit status."""
        return self._ended(signal.SIGTERM)

    def kill(self) -> int:
        """Kill the mirror with SIGKILL and return its exit status."""
        return self._ended(signal.SIGKILL)

    def end(self) -> None:
        """Kill the mirror if it is running."""
        if self._process is not None:
            self.kill()

    def restart(self) -> None:
        """Restart the mirror with the default flags and the same seeds, and wait until it is ready."""
        self.stop()
        self.start()
        self.wait_ready()

    def saved_state(self) -> bytes:
        """Return the contents of all files in the state directory, joined."""
        contents = []
        for path in (self.directory / "state").rglob("*"):
            if path.is_file():
                with suppress(FileNotFoundError):  # A running mirror renames its temporary files.
                    contents.append(path.read_bytes())
        return b"".join(contents)

    def readiness(self) -> tuple[int, dict[str, Any]]:
        """Return the status and body of /readyz, or (0, {}) if the mirror is unreachable."""
        try:
            status, body = self.namespace.get("127.0.0.1", STATUS_PORT, "/readyz")
        except OSError:
            return 0, {}
        return status, json.loads(body)

    def is_ready(self) -> bool:
        """Return whether /readyz responds with 200."""
        return self.readiness()[0] == 200

    def wait_ready(self) -> float:
        """Wait until /readyz responds with 200, and return the seconds waited."""
        return wait_until(
            self.is_ready,
            what=f"node {self.name} to be ready",
            logs=[self.log],
            still_possible=self.process.is_running,
        )

    def wait_readiness_reason(self, words: str) -> None:
        """Wait until the body of /readyz contains `words`, ignoring case."""
        wait_until(
            lambda: words.lower() in json.dumps(self.readiness()[1]).lower(),
            what=f"node {self.name} to say {words!r} in /readyz",
            logs=[self.log],
            still_possible=self.process.is_running,
        )

    def wait_containerd(self, *, is_connected: bool) -> None:
        """Wait until the mirror has noticed that containerd is back, or that it is gone."""
        wait_until(
            lambda: self.admin("/status")["store"]["connected"] is is_connected,
            what=f"node {self.name} to {'find' if is_connected else 'miss'} containerd",
            logs=[self.log],
            still_possible=self.process.is_running,
        )

    def cli(self, *arguments: str) -> str:
        """Run a spegel-gossip command on this node and return its output."""
        environment = f"SPEGEL_GOSSIP_ADMIN_SOCKET={self._admin_socket}"
        # Without line breaks, tests can search the output for phrases.
        return run(*self.namespace.argv("env", environment, "COLUMNS=1000", str(PROGRAM), *arguments))

    def cli_json(self, *arguments: str) -> Any:
        """Run a command with `--json` and return the document."""
        return json.loads(self.cli(*arguments, "--json"))

    def doctor(self, *arguments: str) -> tuple[int, str]:
        """Run `doctor` and return its exit status and output."""
        try:
            return 0, self.cli("doctor", *arguments)
        except CommandError as error:
            return error.returncode, error.output

    def connect_to_mirror(self) -> socket.socket:
        """Connect to the registry port, with the key of the mirror's entry if the mirror has written one."""
        link = self.namespace.connect("127.0.0.1", MIRROR_PORT, timeout=WAIT_TIMEOUT)
        files = [file for file in self.hosts.glob("*/hosts.toml") if "PRIVATE KEY" in file.read_text()]
        if not (files and self.writes_hosts):
            return link
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.load_cert_chain(files[0])
        return context.wrap_socket(link)

    def mirror(self, path: str) -> tuple[int, bytes]:
        """Send a GET to the registry port with the entry's cookie and key, and return the status and body."""
        with closing(http.client.HTTPConnection("127.0.0.1", MIRROR_PORT)) as connection:
            connection.sock = self.connect_to_mirror()
            connection.request("GET", path, headers={"Cookie": "spegel-gossip=1"})
            answer = connection.getresponse()
            return answer.status, answer.read()

    def admin(self, path: str, **query: str) -> Any:
        """Query the admin socket directly, which is faster than the CLI. Raises OSError if unreachable."""
        link = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        link.settimeout(WAIT_TIMEOUT)
        connection = http.client.HTTPConnection("localhost")
        connection.sock = link
        with closing(connection):
            link.connect(str(self._admin_socket))
            connection.request("GET", f"{path}?{urlencode(query)}" if query else path)
            answer = connection.getresponse()
            document = json.loads(answer.read())
        if answer.status != http.client.OK:
            raise LookupError(f"{path} answered {answer.status}: {document}")
        return document

    def member_states(self) -> dict[str, str]:
        """Return each member's state as this node sees it, or {} if the mirror is unreachable."""
        try:
            return {one["name"]: one["state"] for one in self.admin("/members")["members"]}
        except OSError, http.client.HTTPException:
            return {}

    def live_members(self) -> list[str]:
        """The members that this node considers alive, including itself."""
        return sorted(name for name, state in self.member_states().items() if state == "alive")

    def wait_members(self, *names: str) -> float:
        """Wait until this node sees exactly the named members as alive."""
        return wait_until(
            lambda: self.live_members() == sorted(names),
            what=f"node {self.name} to see {', '.join(names)} alive and nobody else",
            logs=[self.log],
            still_possible=self.process.is_running,
        )

    def holders(self, reference: str) -> list[str]:
        """The names of the nodes that hold an image or a digest, as this node finds them."""
        try:
            return sorted(one["name"] for one in self.admin("/holders", key=reference)["holders"])
        except LookupError:
            return []

    def finds(self, reference: str, *names: str) -> bool:
        """Return whether every ring owner of the reference lists all the named nodes as holders."""
        try:
            answer = self.admin("/holders", key=reference)
        except LookupError:
            return False
        # An owner's response never lists the requesting node.
        complete = {one["name"] for one in answer["holders"] if one["kind"] == "complete"} - {self.name}
        wanted = complete.intersection(names)
        return {*names} <= {one["name"] for one in answer["holders"]} and all(
            wanted <= {*named} for named in answer["named_by"].values()
        )

    def wait_holders(self, reference: str, *names: str) -> float:
        """Wait until every ring owner of the reference lists all the named nodes as holders."""
        return wait_until(
            lambda: self.finds(reference, *names),
            what=f"node {self.name} to find {', '.join(names)} as holders of {reference}",
            logs=[self.log],
            still_possible=self.process.is_running,
        )

    def wait_covered(self, reference: str, *, is_covered: bool = True, **options: Any) -> float:
        """Wait until this node knows an image's name, and whether its policy would serve it in an outage."""
        return wait_until(
            lambda: cover_in(self.admin("/explain", image=reference)) == is_covered,
            what=f"the cover of {reference}",
            logs=[self.log],
            **options,
        )

    def pull_record(self, reference: str) -> dict[str, Any]:
        """The record of this node's latest pull of an image, or {} if it has none."""
        return self.admin("/explain", image=reference).get("pull", {})

    def wait_pull(self, reference: str, state: str = "whole") -> dict[str, Any]:
        """Return a pull's record once it has a state. containerd's event can follow the client's return."""
        wait_until(
            lambda: self.pull_record(reference).get("state") == state,
            what=f"the pull of {reference} to be {state}",
            logs=[self.log],
        )
        return self.pull_record(reference)

    def wait_settled(self) -> float:
        """Wait until the ring has all live members, and the owners of `SOME_KEY` have all their records."""

        def is_settled() -> bool:
            ring = self.admin("/ring", key=SOME_KEY)
            on_it = sorted(one["name"] for one in ring["members"])
            return on_it == self.live_members() and not any(one["young"] for one in ring["key"]["owners"])

        return wait_until(
            is_settled,
            what=f"the ring of node {self.name} to settle",
            logs=[self.log],
            still_possible=self.process.is_running,
        )

    def metrics(self) -> dict[str, float]:
        return metrics_in(self.namespace)

    def saved_facts(self, *kinds: str) -> list[str]:
        """Return the subjects of the facts of these kinds in the mirror's `facts.json`."""
        path = self.directory / "state" / "facts.json"
        saved = json.loads(path.read_text()) if path.exists() else {}
        return [subject for rows in saved.values() for kind, subject, *_ in rows if kind in kinds]

    def cpu_seconds(self) -> float:
        """Return the CPU time that the mirror has used since it started."""
        return 0.0 if self._process is None else self._process.cpu_seconds()

    def describe(self) -> str:
        """Return the tails of the mirror's and containerd's logs."""
        return f"{tail(self.log)}\n{self.containerd.describe()}"

    def _ended(self, number: signal.Signals) -> int:
        process = self.process
        with awaiting_children(process.pid):  # The watchdog keeps the mirror's port for a moment longer.
            process.signal(number)
            status = process.wait()
        self._process = None
        return status
