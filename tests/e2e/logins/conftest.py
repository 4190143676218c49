"""A registry that requires a login, and `prefetch` with that login."""

import base64
import json
import subprocess
from contextlib import closing

import pytest

from lab.node import PROGRAM
from lab.tokens import LOGIN, TokenService
from lab.warming import boot


@pytest.fixture
def tokens(lab):
    boot(lab)
    with closing(TokenService(lab.registry.namespace, lab.directory)) as service:
        lab.registry.start(tokens=service)
        yield service


@pytest.fixture
def prefetch(tmp_path):
    def run(node, reference, *flags, logins=None):
        auths = {
            key: {"auth": base64.b64encode(":".join(login).encode()).decode()}
            for key, login in (logins or {"registry.lab": LOGIN}).items()
        }
        (tmp_path / "auth.json").write_text(json.dumps({"auths": auths}))
        own = f"--auth-file={tmp_path}/auth.json", f"--state-dir={node.directory}/state"
        argv = node.namespace.argv(str(PROGRAM), "prefetch", reference, *own, *flags)
        return subprocess.run(argv, capture_output=True, text=True, check=False)

    return run
