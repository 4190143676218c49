import subprocess
import sys

import pytest

# An imported module uses memory for as long as the node runs, and the default settings need none of these.
UNUSED = {"anyio", "rich", "pygments", "tomlkit", "kubernetes", "urllib3", "httpx", "dns", "hypothesis"}
UNUSED |= {"aiofiles", "pdb", "socksio"}  # Libraries import these, but the node defers them.
MAX_LIBRARY_MODULES = 560
"""This catches a large library that `UNUSED` does not name. A module takes about 40 kB."""

POLLED_NODE = """
import http.client, socket, sys
from spegel_gossip.cli.run import import_node

import_node()

import trio
from spegel_gossip.diagnostics.status.server import open_page_handler
from spegel_gossip.net.http.server import HttpServer
from spegel_gossip.util.health import Health

def get(address, path):
    connection = http.client.HTTPConnection(*address)
    connection.request("GET", path)
    assert connection.getresponse().status == 200

async def main():
    listener = socket.create_server(("127.0.0.1", 0))
    status = open_page_handler(health=lambda: Health(is_ready=True), snapshots={})
    async with status as handler:
        async with trio.open_nursery() as nursery:
            await nursery.start(HttpServer(listener, handler).run)
            for path in ("/readyz", "/livez", "/metrics", "/"):
                await trio.to_thread.run_sync(get, listener.getsockname(), path)
            print(*sys.modules)
            nursery.cancel_scope.cancel()

trio.run(main)
"""


def test_a_node_imports_no_unused_library() -> None:
    done = subprocess.run([sys.executable, "-c", POLLED_NODE], capture_output=True, text=True, check=True)

    polled = [name.partition(".")[0] for name in done.stdout.split()]
    assert UNUSED.intersection(polled) == set()
    libraries = [name for name in polled if name not in {"spegel_gossip", *sys.stdlib_module_names}]
    assert len(libraries) <= MAX_LIBRARY_MODULES, sorted(set(libraries))


def test_a_command_that_prints_a_table_can_still_import_rich() -> None:
    program = (
        "import spegel_gossip.cli.run\n"
        "from spegel_gossip.cli.output import print_table\n"
        "print_table(['A'], [['1']])"
    )

    drawn = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)

    assert drawn.stdout.split() == ["A", "1"]


@pytest.mark.parametrize(
    "module", ["spegel_gossip.node.lifecycle", "spegel_gossip.cli.run", "spegel_gossip.cli.pull_push"]
)
def test_the_nodes_process_has_no_http_client(module: str) -> None:
    script = f"import sys, {module}; print(sorted({{'httpx', 'spegel_gossip.client'}} & set(sys.modules)))"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)

    assert done.stdout == "[]\n"
