"""Counts the round trips for which a pull waited, from a capture of its node's packets."""

import math
import socket
from collections.abc import Iterable

_SYN = 0x02


def serial_round_trips(
    packets: Iterable[tuple[float, bytes]], address: str, *, round_trip: float, ended_at: float
) -> int:
    """Return the longest chain of requests to `address`, each sent a round trip after the previous one.

    Parallel requests thus count once. A request whose response came after `ended_at` did not delay the pull.
    """
    count, answered_at = 0, -math.inf
    for sent_at, packet in packets:
        if _is_request(packet, address) and answered_at <= sent_at <= ended_at - round_trip:
            count, answered_at = count + 1, sent_at + round_trip
    return count


def _is_request(packet: bytes, address: str) -> bool:
    """Return whether an IPv4 packet opens a TCP connection to the address, or carries data to it."""
    if packet[0] >> 4 != 4 or packet[9] != socket.IPPROTO_TCP or packet[16:20] != socket.inet_aton(address):
        return False
    segment = packet[4 * (packet[0] & 0x0F) :]
    return bool(segment[13] & _SYN) or len(segment) > 4 * (segment[12] >> 4)
