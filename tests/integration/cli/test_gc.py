import json
import time
from functools import partial
from pathlib import Path

import pytest
import trio

from integration.stores.layout_bench import put, put_image
from lab import images
from spegel_gossip.cli.main import run_cli
from spegel_gossip.oci.reference import TagName
from spegel_gossip.stores.layout.writer import LayoutWriter

IMAGE = images.image(1)


@pytest.fixture
def layout(tmp_path: Path) -> Path:
    writer = LayoutWriter(tmp_path / "layout", time.time)

    async def fill() -> None:
        await writer.create()
        await put_image(writer, IMAGE, TagName("registry.test", "app", "v1"))
        await put(writer, b"stray")

    trio.run(fill)
    return tmp_path / "layout"


def test_recent_blobs_are_removed_only_without_a_grace_period(
    layout: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run = partial(run_cli, ["gc", str(layout), "--json"])
    assert run() == 0
    assert json.loads(capsys.readouterr().out) == {"blobs": [], "bytes": 0, "ingests": 0}

    assert run_cli(["gc", str(layout), "--grace", "0"]) == 0

    assert "removed 1 blobs (5 B)" in capsys.readouterr().out
    assert {path.name for path in (layout / "blobs" / "sha256").iterdir()} == {
        digest.removeprefix("sha256:") for digest in IMAGE.digests
    }


@pytest.mark.parametrize(("grace", "left"), [("0", 1), ("0s", 1), ("1h", 0), ("15m", 0), ("90.5", 0)])
def test_the_grace_is_a_number_of_seconds_or_has_a_unit(
    layout: Path, capsys: pytest.CaptureFixture[str], grace: str, left: int
) -> None:
    assert run_cli(["gc", str(layout), "--grace", grace]) == 0
    assert f"removed {left} blobs" in capsys.readouterr().out


@pytest.mark.parametrize("grace", ["1x", "-1", "h", ""])
def test_an_invalid_duration_is_rejected(
    layout: Path, capsys: pytest.CaptureFixture[str], grace: str
) -> None:
    assert run_cli(["gc", str(layout), "--grace", grace]) == 2
    assert "--grace" in capsys.readouterr().err


def test_a_directory_that_is_not_a_layout_is_left_alone(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "blobs" / "sha256").mkdir(parents=True)
    (tmp_path / "index.json").write_text('{"manifests": []}')
    (tmp_path / "blobs" / "sha256" / ("0" * 64)).write_bytes(b"somebody's")

    assert run_cli(["gc", str(tmp_path), "--grace", "0"]) == 1

    assert "not an image layout" in capsys.readouterr().err
    assert (tmp_path / "blobs" / "sha256" / ("0" * 64)).exists()


def test_gc_rejects_an_archive(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "images.tar").write_bytes(b"")

    assert run_cli(["gc", str(tmp_path / "images.tar")]) == 2

    assert "unpack" in capsys.readouterr().err
