"""The hosts.toml with which a test makes containerd ask one host, with that host's own settings.

The file may have credentials, so it is deleted when the test ends. If the mirror is killed before that, its
next start deletes the file (`cli/state_files.py`).
"""

import json
import secrets
import shutil
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import trio

from spegel_gossip.interfaces.pulling import TRUST_DIRECTORY
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.pullpath.hosts.disk import HOSTS_FILE
from spegel_gossip.pullpath.hosts.plan import DEFAULT_FOLDER
from spegel_gossip.util.node_files import NODE_ROOT, is_in_pod
from spegel_gossip.util.resources import run_in_thread

REMOVAL_WAIT: Final = 1.0
"""Seconds that a test waits for its file to be deleted. At the limit, the deletion goes on in its thread."""


def hosts_file(endpoint: RegistryEndpoint, *capabilities: str) -> str:
    settings: dict[str, object] = {
        "server": endpoint.url,
        "override_path": True,
        "capabilities": capabilities,
    }
    # Even an empty TLS setting makes containerd try HTTPS first.
    if endpoint.skip_verify or endpoint.has_empty_tls_setting:
        settings["skip_verify"] = endpoint.skip_verify
    if endpoint.ca_files:
        settings["ca"] = [*map(_on_node, endpoint.ca_files)]
    if endpoint.client_files:
        settings["client"] = [[*map(_on_node, pair)] for pair in endpoint.client_files]
    # Go replaces a header, such as `Authorization`, only if its name has this spelling.
    settings |= {
        f"header.{json.dumps(name.title())}": [value for other, value in endpoint.headers if other == name]
        for name, _ in endpoint.headers
    }
    lines = (f"{key} = {json.dumps(value, ensure_ascii=False)}\n" for key, value in settings.items())
    return "".join(lines) + "[host]\n"


@asynccontextmanager
async def temporary_hosts(state_dir: Path, text: str) -> AsyncIterator[Path]:
    """Yield a directory of hosts in which `text` applies to every registry. Raises `OSError`."""
    directory = (state_dir / TRUST_DIRECTORY / secrets.token_hex(32)).absolute()
    file = directory / DEFAULT_FOLDER / HOSTS_FILE
    # A cancelled test leaves `write` running, which must not outlast `remove`.
    turn, is_over = threading.Lock(), threading.Event()

    def write() -> None:
        with turn:
            if not is_over.is_set():
                for one in (directory.parent, directory, file.parent):
                    one.mkdir(mode=0o700, exist_ok=True)
                file.touch(mode=0o600)
                file.write_text(text, errors="replace")

    def remove() -> None:
        with turn:
            shutil.rmtree(directory, ignore_errors=True)

    try:
        await run_in_thread(write, abandon_on_cancel=True)
        yield directory
    finally:
        is_over.set()
        with trio.move_on_after(REMOVAL_WAIT, shield=True):
            await run_in_thread(remove, abandon_on_cancel=True)


def _on_node(file: str) -> str:
    """Return containerd's path for a file that a pod may see below `NODE_ROOT`."""
    return file.removeprefix(str(NODE_ROOT)) if is_in_pod() and Path(file).is_relative_to(NODE_ROOT) else file
