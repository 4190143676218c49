"""Sites joined by slow, high-latency links. A thread delays the frames: not all kernels have netem."""

import fcntl
import os
import random
import select
import struct
import threading
import time
from collections import deque
from contextlib import ExitStack, contextmanager

from lab.network import Namespace
from lab.process import run

LARGEST_MTU = 65_000
"""With frames of this size, the thread can carry gigabits."""

_TUNSETIFF = 0x400454CA
_TAP_WITHOUT_HEADER = 0x0002 | 0x1000
_VNET_HEADER = 0x4000
_TUNSETOFFLOAD = 0x400454D0
_CHECKSUM_AND_TSO = 0x01 | 0x02 | 0x04


class SiteLink:
    """Copies frames between two tap devices after a delay, and drops the share `loss` of them."""

    def __init__(self, near, far, delay, loss):
        self.bytes = 0
        """Bytes sent in either direction, headers included."""
        self.is_stopped = False
        self._other = {near: far, far: near}
        self._delay = delay
        self._loss = loss
        self._rng = random.Random(0)

    def run(self):
        in_flight = deque()
        while not self.is_stopped:
            timeout = max(0.001, in_flight[0][0] - time.monotonic()) if in_flight else 0.1
            for tap in select.select(list(self._other), [], [], timeout)[0]:
                frame = os.read(tap, 1 << 17)
                if self._rng.random() >= self._loss:
                    in_flight.append((time.monotonic() + self._delay, self._other[tap], frame))
            while in_flight and in_flight[0][0] <= time.monotonic():
                self.bytes += os.write(*in_flight.popleft()[1:])


@contextmanager
def remote_site(lab, nodes, *, megabits, round_trip):
    """Move nodes to a bridge of their own. The registry stays with the other nodes."""
    with (
        own_bridge(lab, "br1", [node.name for node in nodes]),
        site_link(lab, "br0", "br1", megabits=megabits, round_trip=round_trip) as link,
    ):
        yield link


@contextmanager
def own_bridge(lab, bridge, names):
    """Move the namespaces with these short names from `br0` to a new bridge."""
    link = ("ip", "-n", lab.network.bridge_namespace, "link")
    with ExitStack() as stack:
        run(*link, "add", bridge, "up", "type", "bridge")
        stack.callback(run, *link, "del", bridge)
        for name in names:
            run(*link, "set", f"p-{name}", "master", bridge)
            stack.callback(run, *link, "set", f"p-{name}", "master", "br0")
        yield


@contextmanager
def site_link(lab, one, other, *, megabits, round_trip, loss=0.0, has_tso=False):
    """Join two bridges. No frame passes from one link to another, so links may form a triangle.

    With `has_tso`, one frame carries many TCP segments. Like a large MTU, that keeps the thread from limiting
    the rate, but slow start still counts ordinary segments.
    """
    switch = Namespace(lab.network, "sw", "")
    with (
        _tap(switch, one, other, megabits, has_tso) as near,
        _tap(switch, other, one, megabits, has_tso) as far,
    ):
        link = SiteLink(near, far, round_trip / 2, loss)
        thread = threading.Thread(target=link.run)
        thread.start()
        try:
            yield link
        finally:
            link.is_stopped = True
            thread.join()


@contextmanager
def _tap(switch, bridge, towards, megabits, has_tso):
    name = f"tap-{bridge}-{towards}"
    with switch.entered():
        tap = os.open("/dev/net/tun", os.O_RDWR | os.O_CLOEXEC)
    try:
        flags = _TAP_WITHOUT_HEADER | (_VNET_HEADER if has_tso else 0)
        fcntl.ioctl(tap, _TUNSETIFF, struct.pack("16sH22x", name.encode(), flags))
        if has_tso:
            fcntl.ioctl(tap, _TUNSETOFFLOAD, _CHECKSUM_AND_TSO)
        run("ip", "-n", switch.name, "link", "set", name, "master", bridge, "mtu", str(LARGEST_MTU), "up")
        run("ip", "-n", switch.name, "link", "set", name, "type", "bridge_slave", "isolated", "on")
        rate = ("rate", f"{megabits}mbit", "burst", "256kb", "latency", "50ms")
        run("tc", "-n", switch.name, "qdisc", "add", "dev", name, "root", "tbf", *rate)
        yield tap
    finally:
        os.close(tap)
