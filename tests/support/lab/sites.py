"""A second site behind a slow, high-latency link. A thread delays the frames: not all kernels have netem."""

import fcntl
import os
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


class SiteLink:
    """Copies frames between two tap devices after a delay."""

    def __init__(self, near, far, delay):
        self.bytes = 0
        """Bytes sent in either direction, headers included."""
        self.is_stopped = False
        self._other = {near: far, far: near}
        self._delay = delay

    def run(self):
        in_flight = deque()
        while not self.is_stopped:
            timeout = max(0.001, in_flight[0][0] - time.monotonic()) if in_flight else 0.1
            for tap in select.select(list(self._other), [], [], timeout)[0]:
                in_flight.append((time.monotonic() + self._delay, self._other[tap], os.read(tap, 1 << 16)))
            while in_flight and in_flight[0][0] <= time.monotonic():
                self.bytes += os.write(*in_flight.popleft()[1:])


@contextmanager
def remote_site(lab, nodes, *, megabits, round_trip):
    """Move nodes to a bridge of their own. The registry stays with the other nodes."""
    switch = Namespace(lab.network, "sw", "")
    link = ("ip", "-n", switch.name, "link")
    with ExitStack() as stack:
        run(*link, "add", "br1", "up", "type", "bridge")
        stack.callback(run, *link, "del", "br1")
        taps = [stack.enter_context(_tap(switch, bridge, megabits)) for bridge in ("br0", "br1")]
        for node in nodes:
            run(*link, "set", f"p-{node.name}", "master", "br1")
            stack.callback(run, *link, "set", f"p-{node.name}", "master", "br0")
        site_link = SiteLink(*taps, round_trip / 2)
        thread = threading.Thread(target=site_link.run)
        thread.start()
        try:
            yield site_link
        finally:
            site_link.is_stopped = True
            thread.join()


@contextmanager
def _tap(switch, bridge, megabits):
    name = f"tap-{bridge}"
    with switch.entered():
        tap = os.open("/dev/net/tun", os.O_RDWR | os.O_CLOEXEC)
    try:
        fcntl.ioctl(tap, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _TAP_WITHOUT_HEADER))
        run("ip", "-n", switch.name, "link", "set", name, "master", bridge, "mtu", str(LARGEST_MTU), "up")
        rate = ("rate", f"{megabits}mbit", "burst", "256kb", "latency", "50ms")
        run("tc", "-n", switch.name, "qdisc", "add", "dev", name, "root", "tbf", *rate)
        yield tap
    finally:
        os.close(tap)
