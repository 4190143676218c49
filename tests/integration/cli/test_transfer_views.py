import pytest

from spegel_gossip.cli.output import view
from spegel_gossip.cli.pull_push import TransferProgress
from spegel_gossip.client.progress import Outcome, Role
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest

LAYER = Descriptor(Digest.of(b"layer"), 4_194_304, "layer")
CONFIG = Descriptor(Digest.of(b"config"), 1_024, "config")


def play(progress: TransferProgress) -> None:
    progress.begin(LAYER, Role.LAYER, offset=1_048_576)
    progress.move(LAYER.digest, 1_048_576, "a.example")
    progress.pass_over("a.example", "it is \x1b[31mdown")
    progress.move(LAYER.digest, 2_097_152, "b.example")
    assert progress.unfinished == LAYER.size
    progress.end(LAYER, Role.LAYER, Outcome.MOVED)
    progress.end(CONFIG, Role.CONFIG, Outcome.HELD)


def test_the_summary_shows_bytes_duration_and_sources() -> None:
    times = iter([0.0, *[2.0] * 10])
    with view(is_silent=True) as display:
        progress = TransferProgress(display, "from", lambda: next(times))
        play(progress)

    assert progress.summary() == (
        "3.1 MB in 2.0 s (1.6 MB/s), 1.0 MB from a.example, 2.1 MB from b.example, "
        "1.0 MB from an earlier run, 1 of 2 blobs already there"
    )
    assert progress.unfinished == 0


def test_restarted_bytes_count_as_transferred_but_not_as_completed() -> None:
    with view(is_silent=True) as display:
        progress = TransferProgress(display, "from", lambda: 0.0)
        progress.begin(LAYER, Role.LAYER, offset=1_000)
        progress.move(LAYER.digest, 500, "a.example")
        progress.restart(LAYER.digest)
        progress.move(LAYER.digest, 200, "a.example")

    assert (progress.as_json()["bytes"], progress.unfinished) == (700, 200)


def test_without_a_terminal_each_blob_is_a_line(capsys: pytest.CaptureFixture[str]) -> None:
    with view(is_silent=False) as display:
        play(TransferProgress(display, "from", lambda: 0.0))

    captured = capsys.readouterr()
    assert captured.out == ""
    assert captured.err.splitlines() == [
        "skipping mirror a.example: it is \\x1b[31mdown",
        f"layer {LAYER.digest.hex[:12]}: 4.2 MB from b.example",
        f"config {CONFIG.digest.hex[:12]}: 1.0 kB already there",
    ]


def test_on_a_terminal_each_blob_is_a_bar_with_its_source(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "120")
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    with view(is_silent=False) as display:
        play(TransferProgress(display, "from", lambda: 0.0))

    shown_text = capsys.readouterr().err
    assert f"layer {LAYER.digest.hex[:12]}" in shown_text
    assert "4.2/4.2 MB" in shown_text
    assert "\x1b[31mdown" not in shown_text


def test_silent_mode_prints_nothing(capsys: pytest.CaptureFixture[str]) -> None:
    with view(is_silent=True) as display:
        play(TransferProgress(display, "from", lambda: 0.0))

    assert capsys.readouterr() == ("", "")
