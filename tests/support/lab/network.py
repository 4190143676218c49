"""Network namespaces on an isolated bridge, with bandwidth limits and fault injection.

The host has no address on this network, so no traffic enters or leaves it. Each lab has its own bridge, so
labs can use the same addresses concurrently.

Each namespace behaves as under a strict NetworkPolicy: inbound traffic is dropped except on the open ports.
The bridge answers ARP for `API_SERVER_ADDRESS` and drops all packets sent to that address.
"""

import ctypes
import http.client
import os
import re
import shlex
import socket
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from types import TracebackType
from typing import Self

from lab.process import WAIT_TIMEOUT, CommandError, run

API_SERVER_ADDRESS = "10.96.0.1"
"""The usual address of a cluster's `kubernetes` Service."""

SUBNET = "10.77.0.0/16"
BRIDGE_ADDRESS = "10.77.0.1"
_IPV6_PREFIX = "fd77::"
CONGESTION_CONTROL = "cubic"
"""Linux's default, whatever the host uses. BBR floods a shaper's queue, and can then stall for seconds."""

_CLONE_NEWNET = 0x40000000
_FAULT = "spegel-gossip-fault"
_libc = ctypes.CDLL(None, use_errno=True)


def _setns(handle: int) -> None:
    if _libc.setns(handle, _CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "setns: is this root?")


def _family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


class Namespace:
    """A network namespace with one interface, eth0, on the lab's bridge, and its faults."""

    def __init__(self, network: Network, short_name: str, address: str) -> None:
        self.name = f"{network.prefix}-{short_name}"
        self.address = address
        self.files: dict[Path, Path] = {}
        """Replacements for system files such as /etc/hosts, which only commands in this namespace see."""

        self.drop_table = "filter"
        """The iptables table for black holes and closed ports."""

        self._network = network
        self._bridge_port = f"p-{short_name}"[:15]

    @property
    def is_ipv6(self) -> bool:
        return ":" in self.address

    @property
    def host(self) -> str:
        """The address as it is written in front of a port."""
        return f"[{self.address}]" if self.is_ipv6 else self.address

    @property
    def iptables(self) -> str:
        """The program that changes this namespace's firewall."""
        return "ip6tables" if self.is_ipv6 else "iptables"

    def configure(self, open_ports: Sequence[int]) -> None:
        """Set up the link, the address and the firewall. `open_ports` accept TCP and UDP."""
        bridge = self._network.bridge_namespace
        veth = ("type", "veth", "peer", "name", "eth0", "netns", self.name)
        run("ip", "-n", bridge, "link", "add", self._bridge_port, *veth)
        run("ip", "-n", bridge, "link", "set", self._bridge_port, "master", "br0", "up")
        subnet, gateway = (
            (f"{_IPV6_PREFIX}/64", f"{_IPV6_PREFIX}1") if self.is_ipv6 else (SUBNET, BRIDGE_ADDRESS)
        )
        commands = [
            "link set lo up",
            f"address add {self.address}/{'64 nodad' if self.is_ipv6 else 16} dev eth0 noprefixroute",
            "link set eth0 up",
            f"route add {subnet} dev eth0 congctl {CONGESTION_CONTROL}",
            f"route add default via {gateway}",
        ]
        run("ip", "-n", self.name, "-batch", "-", input_text="\n".join(commands) + "\n")
        rules = [
            "*filter",
            ":INPUT DROP [0:0]",
            "-A INPUT -i lo -j ACCEPT",
            f"-A INPUT -p {'ipv6-icmp' if self.is_ipv6 else 'icmp'} -j ACCEPT",
            "-A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT",
            *(
                f"-A INPUT -s {subnet} -p {protocol} --dport {port} -j ACCEPT"
                for port in open_ports
                for protocol in ("tcp", "udp")
            ),
            "COMMIT",
        ]
        run(*self.argv(f"{self.iptables}-restore"), input_text="\n".join(rules) + "\n")

    def argv(self, *argv: str) -> list[str]:
        """Return the command that runs `argv` in this namespace."""
        if self.files:
            # `ip netns exec` gives each command a mount namespace of its own.
            mounts = [shlex.join(["mount", "--bind", str(new), str(old)]) for old, new in self.files.items()]
            argv = ("sh", "-ec", "; ".join([*mounts, "unset SSL_CERT_FILE", 'exec "$@"']), "sh", *argv)
        return ["ip", "netns", "exec", self.name, *argv]

    def run(self, *argv: str, timeout: float = WAIT_TIMEOUT) -> str:
        """Run a command in this namespace and return its output."""
        return run(*self.argv(*argv), timeout=timeout)

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Move this thread into the namespace for the block. Sockets created meanwhile stay in it."""
        home = os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
        try:
            there = os.open(f"/run/netns/{self.name}", os.O_RDONLY | os.O_CLOEXEC)
            try:
                _setns(there)
            finally:
                os.close(there)
            try:
                yield
            finally:
                _setns(home)
        finally:
            os.close(home)

    def connect(self, host: str, port: int, *, timeout: float = 5.0) -> socket.socket:
        """Open a TCP connection from this namespace."""
        with self.entered():
            link = socket.socket(_family(host))
        link.settimeout(timeout)
        try:
            link.connect((host, port))
        except OSError:
            link.close()
            raise
        link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return link

    def listen(self, port: int) -> socket.socket:
        """Open a TCP listener in this namespace. Clients can connect before any call to `accept`."""
        with self.entered():
            return socket.create_server((self.address, port), family=_family(self.address))

    def datagram_socket(self) -> socket.socket:
        """Create an unbound UDP socket in this namespace."""
        with self.entered():
            return socket.socket(socket.AF_INET, socket.SOCK_DGRAM)

    def http(self, host: str, port: int, *, timeout: float = 30.0) -> http.client.HTTPConnection:
        """Open an HTTP connection from this namespace."""
        connection = http.client.HTTPConnection(host, port, timeout=timeout)
        connection.sock = self.connect(host, port, timeout=timeout)
        connection.auto_open = 0
        return connection

    def get(self, host: str, port: int, path: str, *, timeout: float = 30.0) -> tuple[int, bytes]:
        """Send a GET from this namespace and return the status and body. Raises OSError on failure."""
        with closing(self.http(host, port, timeout=timeout)) as connection:
            connection.request("GET", path)
            answer = connection.getresponse()
            return answer.status, answer.read()

    def limit_bandwidth(self, megabits: float, *, upload: float | None = None) -> None:
        """Limit the link to `megabits` per second. `upload` overrides the limit for outgoing traffic."""
        ends = ((self.name, "eth0"), (self._network.bridge_namespace, self._bridge_port))
        for (inside, device), limit in zip(ends, (upload or megabits, megabits), strict=True):
            rate = ("root", "tbf", "rate", f"{limit}mbit", "burst", "256kb", "latency", "50ms")
            run("tc", "-n", inside, "qdisc", "replace", "dev", device, *rate)

    def trickle(self, port: int, bytes_a_second: int) -> None:
        """Throttle outgoing TCP traffic from one port, leaving other traffic unaffected."""
        device = ("dev", "eth0")
        from_port = f"match ip protocol 6 0xff match ip sport {port} 0xffff".split()
        rate = ("rate", f"{bytes_a_second}bps", "burst", "2kb", "limit", "1mb")
        for command in (
            ("qdisc", "replace", *device, "root", "handle", "1:", "htb"),  # unclassified traffic passes
            ("class", "add", *device, "parent", "1:", "classid", "1:1", "htb", "rate", "10gbit"),
            # Split the kernel's large segments and queue them, so that no packet is dropped.
            ("qdisc", "add", *device, "parent", "1:1", "tbf", *rate),
            ("filter", "add", *device, "parent", "1:", "protocol", "ip", "u32", *from_port, "flowid", "1:1"),
        ):
            run("tc", "-n", self.name, *command)

    def lift_bandwidth_limit(self) -> None:
        """Remove any limit set by `limit_bandwidth` or `trickle`."""
        for inside, device in ((self.name, "eth0"), (self._network.bridge_namespace, self._bridge_port)):
            if "tbf" in run("tc", "-n", inside, "qdisc", "show", "dev", device):
                run("tc", "-n", inside, "qdisc", "del", "dev", device, "root")

    def set_link(self, *, up: bool) -> None:
        """Bring the link up or down, keeping the addresses and the default route."""
        state = "up" if up else "down"
        run("ip", "-n", self._network.bridge_namespace, "link", "set", self._bridge_port, state)

    def black_hole(self, *, address: str | None = None, port: int | None = None) -> None:
        """Silently drop traffic to and from an address, a port, or both, until `heal`."""
        for protocol in ("tcp", "udp") if port is not None else ("all",):
            self._fault(protocol, address, port, "DROP")

    def reset(self, *, address: str | None = None, port: int | None = None) -> None:
        """Reset TCP connections to and from an address, a port, or both, until `heal`."""
        self._fault("tcp", address, port, "REJECT", "--reject-with", "tcp-reset")
        resets = ["-p", "tcp", "--tcp-flags", "RST", "RST", "-m", "comment", "--comment", _FAULT]
        self.run(self.iptables, "-I", "OUTPUT", *resets, "-j", "ACCEPT")

    def close_port(self, port: int, protocol: str, *, above: int = 0) -> None:
        """Drop inbound packets to a port that are larger than `above` bytes, until `heal`.

        Outbound requests still get their responses, so the port is blocked in one direction only.
        """
        match = f"-p {protocol} --dport {port} -m length --length {above + 1}:65535".split()
        self._insert_fault("INPUT", match, "DROP")

    def block_tls(self, port: int) -> None:
        """Drop inbound packets to a port whose payload begins a TLS handshake, until `heal`. IPv4 only."""
        payload = "0>>22&0x3C@12>>26&0x3C@"  # skips the headers of IP and TCP
        match = f"-p tcp --dport {port} -m u32 --u32 {payload}0>>16=0x1603".split()
        self._insert_fault("INPUT", match, "DROP")

    def allow_only(self, ports: Sequence[tuple[str, int]]) -> None:
        """Drop new inbound connections, except to these protocols and ports, until `heal`."""
        self.run(
            self.iptables,
            *f"-A INPUT ! -i lo -m conntrack --ctstate NEW -m comment --comment {_FAULT} -j DROP".split(),
        )
        for protocol, port in ports:
            self._insert_fault("INPUT", ["-p", protocol, "--dport", str(port)], "ACCEPT")

    def close_port_from(self, port: int, protocol: str, *, above: int = 0) -> None:
        """Like `close_port`, but match the source port of inbound packets."""
        match = f"-p {protocol} --sport {port} -m length --length {above + 1}:65535".split()
        self._insert_fault("INPUT", match, "DROP")

    def reset_port(self, port: int, *, above: int = 0) -> None:
        """Reset connections that send a packet of more than `above` bytes to a port, until `heal`."""
        match = f"-p tcp --dport {port} -m length --length {above + 1}:65535".split()
        self._insert_fault("INPUT", match, "REJECT", "--reject-with", "tcp-reset")

    @contextmanager
    def silent_proxy(self, port: int) -> Iterator[None]:
        """Accept connections to a TCP port and never respond, until `heal`."""
        self.close_port(port, "tcp")  # blocks existing connections
        with self.redirected(port):
            yield

    @contextmanager
    def redirected(self, port: int) -> Iterator[socket.socket]:
        """Yield a listener that gets other namespaces' new connections to a TCP port, until `heal`."""
        comment = ["-m", "comment", "--comment", _FAULT]
        with self.listen(0) as listener:
            behind = str(listener.getsockname()[1])
            self.run(
                self.iptables, "-I", "INPUT", *f"-p tcp --dport {behind}".split(), *comment, "-j", "ACCEPT"
            )
            match = f"-p tcp --dport {port}".split()
            redirect = ["-j", "REDIRECT", "--to-ports", behind]
            self.run(self.iptables, "-t", "nat", "-I", "PREROUTING", *match, *comment, *redirect)
            yield listener

    def heal(self) -> None:
        """Remove all black holes, resets, closed ports and proxies."""
        for table in {"filter", "nat", self.drop_table}:
            for rule in self.run(self.iptables, "-t", table, "-S").splitlines():
                if _FAULT in rule:
                    self.run(self.iptables, "-t", table, "-D", *shlex.split(rule)[1:])

    def _fault(self, protocol: str, address: str | None, port: int | None, *target: str) -> None:
        # Exempt lo: it carries the resets that our REJECT rule sends with the peer's address.
        for chain, link, end in (("INPUT", ["!", "-i", "lo"], "-s"), ("OUTPUT", [], "-d")):
            match = [*link, "-p", protocol, *([end, address] if address else [])]
            for ports in [["--dport", str(port)], ["--sport", str(port)]] if port is not None else [[]]:
                self._insert_fault(chain, [*match, *ports], *target)

    def _insert_fault(self, chain: str, match: Sequence[str], *target: str) -> None:
        table = self.drop_table if target[0] == "DROP" else "filter"
        self.run(
            self.iptables,
            "-t",
            table,
            "-I",
            chain,
            *match,
            "-m",
            "comment",
            "--comment",
            _FAULT,
            "-j",
            *target,
        )

    def bytes_sent(self) -> int:
        """Bytes that left through eth0 so far, headers included."""
        return int(self.run("cat", "/sys/class/net/eth0/statistics/tx_bytes"))


class Network:
    """The bridge and every namespace on it; a context manager that removes them all."""

    def __init__(self, *, is_ipv6: bool = False) -> None:
        self._is_ipv6 = is_ipv6
        self.prefix = f"sg{os.urandom(3).hex()}"
        self.bridge_namespace = f"{self.prefix}-sw"
        self._namespaces: list[Namespace] = []

    def __enter__(self) -> Self:
        run("ip", "netns", "add", self.bridge_namespace)
        commands = [
            "link add br0 type bridge",
            f"address add {BRIDGE_ADDRESS}/16 dev br0",
            f"address add {API_SERVER_ADDRESS}/32 dev br0",
            *([f"address add {_IPV6_PREFIX}1/64 nodad dev br0"] if self._is_ipv6 else []),
            "link set br0 up",
        ]
        try:
            run("ip", "-n", self.bridge_namespace, "-batch", "-", input_text="\n".join(commands) + "\n")
            inside = ("ip", "netns", "exec", self.bridge_namespace)
            run(*inside, "iptables", "-A", "INPUT", "-d", API_SERVER_ADDRESS, "-j", "DROP")
            run(*inside, "iptables", "-P", "INPUT", "DROP")
            # A FORWARD policy would also block the bridge itself when br_netfilter is loaded.
            run(*inside, "sysctl", "-qw", "net.ipv4.ip_forward=0")
        except BaseException:
            run("ip", "netns", "del", self.bridge_namespace)
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        failures = []
        for name in [namespace.name for namespace in self._namespaces] + [self.bridge_namespace]:
            try:
                run("ip", "netns", "del", name)
            except CommandError as failure:
                failures.append(failure)
        if failures and error is None:
            raise ExceptionGroup("namespaces left behind", failures)

    def add(self, short_name: str, host: int, *, open_ports: Sequence[int]) -> Namespace:
        """Add a namespace at 10.77.(host / 256).(host % 256) or fd77::host. It goes with the network."""
        if not re.fullmatch(r"[a-z0-9]{1,8}", short_name):
            raise ValueError(
                f"a namespace's short name is 1 to 8 small letters and digits, not {short_name!r}"
            )
        address = f"{_IPV6_PREFIX}{host}" if self._is_ipv6 else f"10.77.{host // 256}.{host % 256}"
        namespace = Namespace(self, short_name, address)
        run("ip", "netns", "add", namespace.name)
        self._namespaces.append(namespace)
        namespace.configure(open_ports)
        return namespace

    def packets_to_api_server(self) -> int:
        """Return the number of packets sent to `API_SERVER_ADDRESS`."""
        argv = ("ip", "netns", "exec", self.bridge_namespace, "iptables", "-nvxL", "INPUT")
        for line in run(*argv).splitlines():
            if API_SERVER_ADDRESS in line:
                return int(line.split()[0])
        raise LookupError("the bridge has no rule for the API server's address")


def namespaces_named(prefix: str) -> list[str]:
    """The namespaces on this machine whose name begins with `prefix`."""
    return sorted(path.name for path in Path("/run/netns").glob(f"{prefix}*"))
