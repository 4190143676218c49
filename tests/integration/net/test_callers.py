"""What the real kernel tells about a connection, and the search for a cgroup in a tree of directories."""

import errno
import os
import socket
import struct
import threading
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace

import pytest
import trio

from lab.rights import needs_ipv6, needs_root
from spegel_gossip.net import callers, cgroups
from spegel_gossip.net.callers import CallerLookup, socket_owner
from spegel_gossip.net.cgroups import MACHINE_ROOT, find_cgroup, find_tree

NOBODY = 65534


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
        yield (
            client,
            SimpleNamespace(peer=peer, connection=SimpleNamespace(socket=stack.enter_context(accepted))),
        )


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
        caller = await lookup.identify(exchange)

    assert (caller.is_local, caller.owner.uid) == (True, os.geteuid())
    assert (caller.owner, caller.cgroup_path) == (lookup.own.owner, lookup.own.cgroup_path)


@needs_root
def test_the_owner_is_the_clients_and_not_the_servers():
    with connection(uid=NOBODY) as (_, exchange):
        assert owner_of(exchange).uid == NOBODY


def test_a_client_that_has_only_finished_sending_keeps_its_owner():
    with connection() as (client, exchange):
        client.shutdown(socket.SHUT_WR)

        assert owner_of(exchange).uid == os.geteuid()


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
        caller = await lookup.identify(exchange)

    assert (lookup.own.owner, caller.owner, caller.is_local) == (None, None, True)


async def test_requests_from_one_cgroup_share_one_search_outside_the_event_loop(monkeypatch, tmp_path):
    searches = []

    def search(tree, cgroup):
        searches.append(threading.current_thread() is threading.main_thread())
        return "/found"

    lookup = CallerLookup((await CallerLookup.open()).own, tmp_path)
    monkeypatch.setattr(callers, "find_cgroup", search)
    with connection() as (_, exchange):
        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(lookup.identify, exchange)
        assert (await lookup.identify(exchange)).cgroup_path == "/found"

    assert searches == [False]


@pytest.fixture
def tree(tmp_path):
    for path in ("system.slice/containerd.service", "kubepods/pod1/mirror"):
        (tmp_path / "node" / path).mkdir(parents=True)
    for path in ("node", "node/kubepods/pod1/mirror"):
        (tmp_path / path / "cgroup.controllers").touch()
    return tmp_path / "node"


@pytest.mark.parametrize("path", ["/", "/system.slice/containerd.service", "/kubepods/pod1/mirror"])
def test_a_cgroup_is_found_by_the_inode_of_its_directory(tree, path):
    assert find_cgroup(tree, (tree / path.lstrip("/")).stat().st_ino) == path


def test_a_file_and_a_directory_above_the_tree_are_no_cgroups(tree):
    for path in (tree / "cgroup.controllers", tree.parent):
        assert find_cgroup(tree, path.stat().st_ino) is None


def test_the_nodes_services_are_found_even_if_deeper_cgroups_exceed_the_limit(tree, monkeypatch):
    monkeypatch.setattr(cgroups, "MAX_SEARCHED_CGROUPS", 3)

    assert find_cgroup(tree, (tree / "system.slice/containerd.service").stat().st_ino) is not None
    assert find_cgroup(tree, (tree / "kubepods/pod1/mirror").stat().st_ino) is None


def test_a_search_without_descriptors_fails_instead_of_finding_nothing(tree, monkeypatch):
    def scandir(path):
        raise OSError(errno.EMFILE, "Too many open files")

    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", scandir)
        with pytest.raises(OSError, match="Too many"):
            find_cgroup(tree, 0)


def test_only_a_mount_that_begins_above_the_mirrors_container_shows_the_node(tree):
    container = tree / "kubepods/pod1/mirror"
    own = container.stat().st_ino
    useless = [tree / "missing", tree / "kubepods", container]

    assert find_tree(own, useless) is None
    assert find_tree(own, [*useless, tree]) == tree
    assert find_tree(tree.parent.stat().st_ino, [tree]) is None


@pytest.mark.parametrize("is_in_top_cgroup", [True, False])
def test_a_kernel_that_wrongly_reports_the_topmost_cgroup_is_not_believed(
    tree, monkeypatch, is_in_top_cgroup
):
    monkeypatch.setattr(cgroups, "_is_in_top_cgroup", lambda: is_in_top_cgroup)
    monkeypatch.setattr(cgroups, "find_cgroup", lambda *_: "/")

    assert find_tree(MACHINE_ROOT, [tree]) == (tree if is_in_top_cgroup else None)
