"""The program handles pathological files within a gigabyte of address space and 30 seconds."""

import resource
import subprocess
import sys
from pathlib import Path

import pytest

MEMORY = 1 << 30
ODD = {
    "nested": b"a = " + b"[" * 600 + b"]" * 600,
    "long-number": b"a = " + b"9" * 5_000,
    "dotted-key": b"a" + b".a" * 16_000 + b" = 1",
}


def capped(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", "from spegel_gossip.cli.main import main; main()", *arguments],
        capture_output=True,
        text=True,
        timeout=30,
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_AS, (MEMORY, MEMORY)),
    )


@pytest.mark.parametrize("content", ODD.values(), ids=ODD.keys())
def test_a_pathological_hosts_file_is_reported_and_the_others_are_written(
    content: bytes, tmp_path: Path
) -> None:
    for folder, text in {
        "odd.example": content,
        "good.example": b'server = "https://good.example"\n',
    }.items():
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "hosts.toml").write_bytes(text)

    done = capped(
        "hosts", "write", f"--hosts-dir={tmp_path}", "--containerd-address=/nowhere/containerd.sock"
    )

    assert done.returncode == 1
    assert "odd.example" in done.stderr
    assert "Traceback" not in done.stderr
    assert (tmp_path / "odd.example" / "hosts.toml").read_bytes() == content
    assert b"127.0.0.1:21500" in (tmp_path / "good.example" / "hosts.toml").read_bytes()


@pytest.mark.parametrize("content", ODD.values(), ids=ODD.keys())
def test_a_pathological_settings_file_is_a_config_error(content: bytes, tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_bytes(content)

    done = capped("run", f"--config={file}")

    assert done.returncode == 2
    assert "--config" in done.stderr
    assert "Traceback" not in done.stderr
