"""What an idle cluster costs: its traffic, and the entries in every container that a mirror can reach."""

import types
from collections import Counter, deque
from dataclasses import dataclass

import trio

from spegel_gossip.util.multimap import MultiMap

_CONTAINERS = dict, list, set, deque


@dataclass(frozen=True)
class Footprint:
    packets: int
    """The datagrams between nodes, and the tenths of a second in which two nodes used TCP."""
    entries: Counter
    """By `Class.attribute`. A container's entries include those of the containers in it."""


async def observe(network, seconds, parts):
    """`parts` are those of a mirror, or None in the run without mirrors."""
    datagrams, exchanges = 0, set()

    def count(source, target, step):
        nonlocal datagrams
        if not (source.is_registry or target.is_registry):
            datagrams += step == "udp"
            # A periodic push-pull has many segments, and falls into a short observation only by chance.
            if step == "send":
                exchanges.add((frozenset(map(id, (source, target))), int(10 * trio.current_time())))
        return False

    network.add_rule(count)
    await trio.sleep(seconds)
    network.remove_rule(count)
    return Footprint(datagrams + len(exchanges), _entries(parts))


def _entries(root):
    entries, seen, pending = Counter(), set(), [("", root)]
    while pending:
        owner, value = pending.pop()
        if id(value) in seen:
            continue
        seen.add(id(value))
        if isinstance(value, _CONTAINERS):
            entries[owner] += len(value)
        if isinstance(value, (*_CONTAINERS, tuple)):
            pending += [(owner, one) for one in (value.values() if isinstance(value, dict) else value)]
        elif isinstance(value, MultiMap):
            pending += [(owner, one) for one in vars(value).values()]
        elif isinstance(value, types.MethodType):
            pending.append((owner, value.__self__))
        elif type(value).__module__.startswith("spegel_gossip."):
            slots = [name for base in type(value).__mro__ for name in getattr(base, "__slots__", ())]
            for name in (*getattr(value, "__dict__", ()), *slots):
                pending.append((f"{type(value).__name__}.{name}", getattr(value, name, None)))
    return entries
