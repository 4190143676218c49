import io
import json
import os
import sys
from pathlib import Path

import pytest

from spegel_gossip.cli import pull_push
from spegel_gossip.cli.pull_push import credential_source
from spegel_gossip.client.credentials import Login
from spegel_gossip.errors import ConfigError

NO_FLAGS = {"auth_file": None, "username": None, "password_stdin": False}
LOGIN = {"auths": {"registry.test": {"username": "ann", "password": "secret"}}}


@pytest.mark.parametrize(
    ("file", "has_runtime_dir"),
    [
        ("home/.docker/config.json", True),
        ("user/containers/auth.json", True),
        ("home/.config/containers/auth.json", True),
        ("home/.config/containers/auth.json", False),
        (f"run/{os.getuid()}/auth.json", False),
    ],
)
async def test_a_login_of_docker_or_podman_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, file: str, has_runtime_dir: bool
) -> None:
    monkeypatch.setattr(pull_push, "PODMAN_RUNTIME", tmp_path / "run")
    (tmp_path / file).parent.mkdir(parents=True)
    (tmp_path / file).write_text(json.dumps(LOGIN))
    # `sudo` unsets XDG_RUNTIME_DIR.
    runtime = {"XDG_RUNTIME_DIR": str(tmp_path / "user")} if has_runtime_dir else {}

    source = credential_source("registry.test", NO_FLAGS, {"HOME": str(tmp_path / "home"), **runtime})

    assert await source.credentials_for("registry.test") == Login("ann", "secret")


def test_a_password_from_an_empty_variable_is_not_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"\n")))
    flags = NO_FLAGS | {"username": "ann", "password_stdin": True}

    with pytest.raises(ConfigError, match="no password on standard input"):
        credential_source("registry.test", flags, {})
