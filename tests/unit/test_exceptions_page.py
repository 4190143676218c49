"""Every exception that an oracle allows is documented, and the bound has one wording."""

import re
from pathlib import Path

import pytest

from simulation.exceptions import HEADINGS
from simulation.verdict import EXCEPTED, Finding
from twin.exceptions import EXCEPTIONS, QUEUE_EXCEPTIONS

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/internals/exceptions.md").read_text()
ENTRIES = dict(re.findall(r"^### (.+?)\n(.*?)(?=^#|\Z)", PAGE, re.MULTILINE | re.DOTALL))
BOUND = "at most twice as long as with no mirror, plus 3 s"


def test_the_page_has_each_exception_of_both_oracles():
    assert {*EXCEPTIONS, *QUEUE_EXCEPTIONS, *HEADINGS.values()} - ENTRIES.keys() == set()


def test_the_simulation_cannot_excuse_a_pull_for_an_unlisted_cause():
    with pytest.raises(ValueError, match="bad weather"):
        Finding(EXCEPTED, "bad weather", "")


def test_each_exception_has_a_worst_case_and_a_remedy():
    labels = "- **Worst case:** ", "- **Remedy:** "
    assert [title for title, text in ENTRIES.items() if not all(label in text for label in labels)] == []


def test_every_page_states_the_bound_in_the_same_words():
    pages = {
        page: " ".join(page.read_text().split()) for page in (ROOT / "README.md", *ROOT.glob("docs/**/*.md"))
    }
    assert [page.name for page, text in pages.items() if text.count("plus 3 s") != text.count(BOUND)] == []
    assert BOUND in pages[ROOT / "README.md"]
