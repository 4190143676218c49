"""Which registries need the cookie, and what `doctor` says about entries that others have written."""

import pytest

from spegel_gossip.admission.entry import has_cookie
from spegel_gossip.pullpath.entries import Entries
from spegel_gossip.pullpath.model import PullPath
from spegel_gossip.swim.address import Address

BARE = '[host."http://127.0.0.1:21500"]\n'
MARKED = f'{BARE}header = {{Cookie = "spegel-gossip=1"}}\n'
AS_ON_GKE = f'{BARE}[host."http://127.0.0.1:21500".header]\nCookie = ["spegel-gossip=1"]\n'
WITH_TLS = f'{MARKED.replace("http:", "https:")}ca = "hosts.toml"\nspegel_gossip_certificate = "PEM"\n'
WITH_KEY = f'{WITH_TLS}client = "hosts.toml"\n'


@pytest.fixture
def path_with(tmp_path):
    def make(files):
        for name, text in files.items():
            (tmp_path / name).mkdir()
            (tmp_path / name / "hosts.toml").write_text(text)
        mirror = Address("127.0.0.1", 21500)
        return PullPath(hosts_dirs=[tmp_path], mirror=mirror, containerd_address=tmp_path / "none")

    return make


@pytest.mark.parametrize(
    ("header", "is_marked"),
    [("spegel-gossip=1", True), ("a=b, spegel-gossip=1", True), ("", False), ("not-spegel-gossip=1", False)],
)
def test_the_cookie_is_found_among_others(header, is_marked):
    assert has_cookie(header) is is_marked


@pytest.mark.parametrize(
    ("files", "is_written", "is_required"),
    [
        ({"_default": MARKED}, False, True),
        ({"r.test": AS_ON_GKE}, False, True),
        ({"_default": MARKED, "r.test": BARE}, True, False),
        ({"other.test": AS_ON_GKE}, False, True),
        ({"other.test": BARE}, False, False),
        ({}, True, True),
        ({}, False, False),
    ],
)
async def test_the_cookie_is_required_unless_a_pull_may_come_without_it(
    path_with, files, is_written, is_required
):
    entries = Entries(path_with(files), is_written=is_written)

    assert await entries.is_astray("r.test", with_cookie=False) is is_required


def test_doctor_names_the_entries_without_the_cookie(path_with):
    path = path_with({"_default": BARE, "a.test": MARKED, "b.test_5000_": BARE, "c.test": ""})

    summaries = [one.summary for one in Entries(path, is_written=False).findings() if "cookie" in one.summary]

    assert len(summaries) == 1
    assert "for _default and b.test:5000 has no cookie" in summaries[0]


@pytest.mark.parametrize(
    ("entry", "is_written", "problems"),
    [
        (WITH_KEY, True, []),
        (WITH_TLS, True, ["key"]),
        (WITH_TLS, False, ["the certificate of an earlier mirror"]),
        (MARKED, True, ["has no TLS"]),
        (BARE, False, ["has no cookie", "has no TLS"]),
    ],
)
def test_doctor_says_what_an_entry_lacks(path_with, entry, is_written, problems):
    found = Entries(path_with({"r.test": entry}), is_written=is_written).findings()

    assert all(words in one.summary for words, one in zip(problems, found, strict=True))


@pytest.mark.parametrize(
    ("entry", "server", "is_redirected"),
    [
        (MARKED, "https://r.test", True),
        (AS_ON_GKE, "https://r.test", True),
        (WITH_TLS, "http://r.test", True),
        (MARKED.replace("}", ', x-team = "a"}'), "https://r.test", False),
        (MARKED, "http://127.0.0.1:5000", False),
        (BARE, "http://127.0.0.1:5000", True),
    ],
)
async def test_the_cookie_rules_out_a_redirect_only_where_it_would_follow(
    path_with, entry, server, is_redirected
):
    path = path_with({"r.test": f'server = "{server}"\n{entry}'})

    assert (await path.next_host("r.test", by_tag=True) is not None) is is_redirected
