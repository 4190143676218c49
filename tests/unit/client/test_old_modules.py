import json
import subprocess
import sys
from pathlib import Path

RELEASED = json.loads((Path(__file__).parents[2] / "golden" / "released-0.1.0.json").read_text())["library"]


def test_a_released_module_supports_every_import_form() -> None:
    paths = [path for path in RELEASED if path.startswith("spegel_gossip.client.")]
    lines = [f"import {path}; {path}.{RELEASED[path][0]}" for path in paths]
    lines += ["from spegel_gossip.client import " + ", ".join(path.rpartition(".")[2] for path in paths)]

    # Use a new process, in which no other test has imported these modules.
    done = subprocess.run(
        [sys.executable, "-c", "\n".join(lines)], capture_output=True, text=True, check=False
    )

    assert done.stderr == ""
