import pytest

from spegel_gossip.cli.output import wrap


@pytest.mark.parametrize(
    "lines",
    [
        ["short enough"],
        ["the first, longer clause;", "the second clause: its end"],
        ["a cause without clauses:", "and what, in short, follows"],
        ["to end this you can run", "`spegel-gossip resume --now`"],
        ["sha256:" + "0" * 64, "is one word"],
    ],
)
def test_lines_break_between_clauses_and_keep_commands_whole(lines):
    assert list(wrap(" ".join(lines), 32)) == lines
