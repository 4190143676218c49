"""What the real kernel tells about a connection."""

import os
import socket
import struct
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace

import pytest

from lab.rights import needs_ipv6, needs_root
from spegel_gossip.net import callers
from spegel_gossip.net.callers import CallerLookup, socket_owner

NOBODY = 65534


class Link:
    def __init__(self, sock):
        self.socket = sock


@contextmanager
def connection(listen="127.0.0.1", connect="127.0.0.1", *, uid=None):
    """Yield a client's socket, and the server's view of the connection."""
    with ExitStack() as stack:
        is_ipv6 = ":" in listen
        family = socket.AF_INET6 if is_ipv6 else socket.AF_INET
        listener = stack.enter_context(
            socket.create_server((listen, 0), family=family, dualstack_ipv6=is_ipv6)
        )
        client = stack.enter_context(socket.create_connection((connect, listener.getsockname()[1])))
        if uid is not None:
            os.fchown(client.fileno(), uid, uid)
        accepted, peer = listener.accept()
        yield client, SimpleNamespace(peer=peer, connection=Link(stack.enter_context(accepted)))


def owner_of(exchange):
    return socket_owner(exchange.peer, exchange.connection.socket.getsockname())


@pytest.mark.parametrize(
    ("listen", "connect"),
    [
        ("127.0.0.1", "127.0.0.1"),
        ("127.0.0.2", "127.0.0.2"),
        pytest.param("::1", "::1", marks=needs_ipv6),
        pytest.param("::ffff:127.0.0.1", "127.0.0.1", marks=needs_ipv6),
        pytest.param("127.0.0.1", "::ffff:127.0.0.1", marks=needs_ipv6),
    ],
)
async def test_a_connection_of_this_process_appears_as_its_own(listen, connect):
    lookup = await CallerLookup.open()
    with connection(listen, connect) as (_, exchange):
        caller = lookup.identify(exchange)

    assert (caller.is_local, caller.uid) == (True, os.geteuid())
    assert caller.uid == lookup.own.uid


@needs_root
def test_the_owner_is_the_clients_and_not_the_servers():
    with connection(uid=NOBODY) as (_, exchange):
        assert owner_of(exchange) == NOBODY


@needs_root
async def test_the_kernel_is_asked_once_for_each_connection(monkeypatch):
    lookup, questions = await CallerLookup.open(), []
    monkeypatch.setattr(callers, "socket_owner", lambda *ends: questions.append(ends) or socket_owner(*ends))
    with connection() as (_, roots), connection(uid=NOBODY) as (_, others):
        owners = [lookup.identify(exchange).uid for exchange in (roots, others) * 2]

    assert (owners, len(questions)) == ([0, NOBODY] * 2, 2)


def test_a_client_that_has_only_finished_sending_keeps_its_owner():
    with connection() as (client, exchange):
        client.shutdown(socket.SHUT_WR)

        assert owner_of(exchange) == os.geteuid()


@pytest.mark.parametrize("is_reset", [False, True])
def test_a_closed_socket_has_no_owner(is_reset):
    with connection() as (client, exchange):
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", is_reset, 0))
        client.close()

        assert owner_of(exchange) is None


def test_a_listener_is_not_taken_for_a_client_with_its_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert socket_owner(listener.getsockname(), ("127.0.0.1", 1)) is None


async def test_a_kernel_that_refuses_to_tell_names_no_owner(monkeypatch):
    monkeypatch.setattr(callers, "_NETLINK_SOCK_DIAG", 31)  # an unassigned protocol
    lookup = await CallerLookup.open()
    with connection() as (_, exchange):
        caller = lookup.identify(exchange)

    assert (lookup.own.uid, caller.uid, caller.is_local) == (None, None, True)


async def test_a_client_whose_address_a_nat_rule_has_replaced_is_local_and_has_no_owner():
    lookup = await CallerLookup.open()
    with connection() as (_, exchange):
        exchange.peer = "192.0.2.1", exchange.peer[1]
        caller = lookup.identify(exchange)

    assert (caller.is_local, caller.uid) == (True, None)
