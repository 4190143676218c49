import subprocess
import sys

import pytest

# An imported module uses memory for as long as the node runs, and the default settings need none of these.
HEAVY = ("rich", "pygments", "tomlkit", "kubernetes", "httpx", "hypothesis", "quart", "hypercorn")


@pytest.mark.parametrize("module", HEAVY)
def test_a_node_does_not_import_unused_libraries(module: str) -> None:
    program = f"import spegel_gossip.cli.run, spegel_gossip.node, sys; print({module!r} in sys.modules)"

    loaded = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)

    assert loaded.stdout == "False\n"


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
