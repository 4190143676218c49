from pathlib import Path

from spegel_gossip.oci.digest import Digest
from spegel_gossip.swarm.transitions import TRANSITIONS, Decision, Reason

DESIGN = Path(__file__).parents[3] / "docs" / "internals" / "late-pulls.md"


def test_the_design_page_shows_the_table():
    rows = (
        f"| `{reason}` | {', '.join(sources)} | {target} | {meaning} |\n"
        for reason, (sources, target, meaning) in TRANSITIONS.items()
    )
    assert DESIGN.read_text().endswith(f"|---|\n{''.join(rows)}")
    assert list(TRANSITIONS) == list(Reason)


def test_a_decision_names_the_rates_that_are_known():
    decision = Decision(Reason.TRIAL_WON, Reason.UNMEASURED, "app", Digest.of(b""), 1e6, None, 25e6)
    assert str(decision).endswith("(MB/s per blob: peers 1.0, registry 25.0)")
