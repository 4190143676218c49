"""docs/reference/actions.md lists everything that a default mirror does, and nothing that it does not do.

To add an action to the product, add its row to the page, its pattern to `ROWS`, and its cause to `day.py`.
"""

import re
from contextlib import ExitStack
from pathlib import Path

import pytest

from lab.absent import not_run
from lab.cluster import missing_for_lab
from lab.containerd import NEWEST, ContainerdMissingError
from twin.day import Day

PAGE = Path(__file__).parents[2] / "docs/reference/actions.md"

_MANIFEST, _BLOB = "/v2/REPOSITORY/manifests/(TAG|DIGEST)", "/v2/REPOSITORY/blobs/DIGEST"
_STATE_FILE = r"(\w+\.json(\.\d+\.tmp)?|(admin|page)\.sock)"
_KEEP_LABEL = "containerd.io/gc.ref.content.spegel-gossip."

ROWS = {
    "Check": {"GET /v2/": "the mirror sends GET /v2/"},
    "Connection": {"sends nothing": "connects to the registry and sends nothing"},
    "Lookup": {"DNS": r"looks up \S+\.invalid"},
    "Probe": {
        "HEAD": f"outage: the mirror sends HEAD {_MANIFEST}",
        "token": "outage: the mirror sends GET /token",
    },
    "Survey": {
        "after the install": f"(install|resume): the mirror sends HEAD {_MANIFEST}",
        "hourly": f"(pulls|slow peer): the mirror sends HEAD {_MANIFEST}",
        "token": "(install|pulls|slow peer): the mirror sends GET /token",
    },
    "Sample": {"1 MiB": f"slow peer: the mirror sends GET {_BLOB} bytes=0-(0|1048575)"},
    "Test pull": {
        "failed pull": r"outage: calls ImageService/PullImage for \S+@sha256:\w+",
        "transfer": "outage: calls (Transfer/Transfer|Streaming/Stream) for anything",
        "outage": f"outage: a test pull sends ((HEAD|GET) {_MANIFEST}|GET /token|GET /v2/)",
        "own login": f"outage: a test pull sends ((HEAD|GET) {_MANIFEST}|(GET|POST) /token) with a login",
    },
    "Repeat": {
        "refuses": f"(outage|slow peer): containerd (repeats .*|adds GET {_BLOB} bytes=[1-9].*)",
    },
    "Manifest download": {"manifest": "containerd downloads only the manifest"},
    "Entries": {
        "hosts.toml": r"writes /etc/containerd/certs\.d/(\.spegel-gossip\.)?_default(/\.?hosts\.toml[^/]*)?"
    },
    "Link": {"kubeadm": r"writes /host/etc/containerd/certs\.d:(/etc(/docker(/certs\.d)?)?)?"},
    "Pulls without the registry": {
        "outage": "outage: a pull succeeds only with the mirror",
        "imported": "import: a pull succeeds only with the mirror",
    },
    "Ports": {
        "21500": r"(binds|contacts) 127\.0\.0\.1:21500",
        "21501": "binds NODE:21501|contacts (NODE|PEER):21501",
        "21503": "uninstall: binds NODE:21503",
    },
    "Status port": {"21502": r"binds (NODE|127\.0\.0\.1):21502"},
    "State": {"/var/lib/spegel-gossip": f"(writes|binds|contacts) /var/lib/spegel-gossip/{_STATE_FILE}"},
    "Labels": {
        f"{_KEEP_LABEL}N": rf"calls Content/Update for labels\.{re.escape(_KEEP_LABEL)}\d+",
        "spegel-gossip/seen": r"calls Content/Update for labels\.spegel-gossip/seen",
        "garbage collection": r"(full disk|uninstall): calls Leases/\w+ for spegel-gossip-[\da-f-]+",
    },
    "Self-tests": {
        "config-path-test": r"calls ImageService/PullImage for 127\.0\.0\.1:0+/\S+/config-path-test:\S+",
        "empty download": r"install: calls Content/(Write for 0 bytes|Abort for spegel-gossip-\S+)",
    },
    "Removal": {
        "corrupt": r"pulls: calls Content/Abort for layer-sha256:\w+",
        "copies": "calls Leases/Delete for spegel-gossip-(spare|warm|prefetch)",
        "base images": r"calls Leases/Delete for spegel-gossip-base-\d+",
    },
}
"""For each row: words that it must contain, and the action that they announce, perhaps with its phase."""

OWN_WORK = "|".join(
    [
        r"contacts /run/containerd/containerd\.sock",  # The proxy records the calls.
        r"contacts [\da-f]{5}",  # the mirror's own abstract socket, behind the status page
        r"binds 127\.0\.0\.1:0|contacts 127\.0\.0\.1:[3-6]\d{4}",  # a connection to itself tests the kernel
        r"runs \S+/bin/python[\d.]*",  # its watchdog
        "runs /sbin/ldconfig",  # trio looks for a library
        "writes /dev/null",
    ]
)
"""Actions that change nothing outside the pod."""


def rows_of(text):
    """Return the cells of each row for the default settings, by the bold words with which it begins."""
    lines = text.partition("## If you serve builds in pods")[0].splitlines()
    rows = [line.strip("| ").split(" | ") for line in lines if line.startswith("| ")]
    return {re.match(r"\*\*(.+?)[,:]?\*\*", row[0])[1]: row for row in rows if row[0] != "action"}


def matches(pattern, action):
    return re.fullmatch(rf"([\w ]+: )?(?:{pattern})", action) is not None


def compare(actions, page):
    """Return each way in which the page and the day differ."""
    claims = [
        (name, words, pattern)
        for name, row in page.items()
        for words, pattern in ROWS.get(name, {}).items()
        if words in " ".join(row)
    ]
    problems = [f"never happens: {name}" for name in page.keys() - {name for name, _, _ in claims}]
    for name, words, pattern in claims:
        if not any(matches(pattern, action) for action in actions):
            problems.append(f"never happens: {name} ({words})")
    for action in dict.fromkeys(actions):
        names = {name for name, _, pattern in claims if matches(pattern, action)}
        ends = {name for name in names if "`pause`" in page[name][-1]}
        if not names and not matches(OWN_WORK, action):
            problems.append(f"not listed: {action}")
        elif ends and action.startswith("pause: "):
            problems.append(f"goes on in a pause: {action}")
        elif ends and action.startswith("night: "):
            problems.append(f"happens without a pull: {action}")
    return problems


@pytest.mark.parametrize(
    ("actions", "problem"),
    [
        (
            ["pulls: the mirror sends GET /v2/_catalog"],
            "not listed: pulls: the mirror sends GET /v2/_catalog",
        ),
        (["install: binds 0.0.0.0:21500"], "not listed: install: binds 0.0.0.0:21500"),
        (["pause: the mirror sends GET /v2/"], "goes on in a pause: pause: the mirror sends GET /v2/"),
        (["night: the mirror sends GET /v2/"], "happens without a pull: night: the mirror sends GET /v2/"),
        ([], "never happens: Manifest download (manifest)"),
    ],
)
def test_a_difference_is_reported(actions, problem):
    assert problem in compare(actions, rows_of(PAGE.read_text()))


def test_the_page_lists_what_a_day_with_the_defaults_shows():
    if reason := missing_for_lab():
        not_run(reason)
    with ExitStack() as stack:
        try:
            day = Day(NEWEST, stack)
        except ContainerdMissingError as error:
            not_run(str(error))
        day.run()
    if problems := compare(day.actions, rows_of(PAGE.read_text())):
        pytest.fail("\n".join(problems))
