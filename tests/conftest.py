"""Options and marks that every suite shares."""

import atexit
import faulthandler
import gc
import os
import random
import re
import signal
import sys
import warnings
from collections import Counter
from contextlib import contextmanager

import pytest
import trio
from hypothesis import HealthCheck, settings

# Property tests use the same examples on every run, so that results are reproducible. To try new examples,
# run `scripts/test search`.
settings.register_profile(
    "fixed", derandomize=True, database=None, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.register_profile("search", settings.get_profile("fixed"), derandomize=False, print_blob=True)
settings.load_profile("fixed")

PROXY_VARIABLES = {name: value for name, value in os.environ.items() if name.lower().endswith("_proxy")}
SUITES_THAT_DOWNLOAD = ("tests/guest/", "tests/image/", "tests/kube/")

EXIT_TIMEOUT = 30
"""Seconds for which a finished run waits for threads. It then prints their stacks, and fails."""

TIMEOUT_SETTINGS = pytest.StashKey()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--containerd",
        default="usual",
        metavar="VERSIONS",
        help="the containerds of the end-to-end tests: usual (each file's own), all, debian (the system's), "
        "or versions by commas",
    )
    parser.addoption(
        "--kubernetes",
        default="k3s",
        choices=("k3s", "kubeadm", "kubeadm-ipv6", "kubeadm-cilium"),
        help="the platform of the tests in tests/kube",
    )
    parser.addoption(
        "--part",
        type=_parse_part,
        metavar="N/COUNT",
        help="deal the selected files into COUNT parts, and run only part N",
    )
    parser.addoption(
        "--shuffle",
        type=int,
        metavar="SEED",
        help="draw the order of the files, of each file's tests and of trio's tasks from this seed",
    )


def _parse_part(text: str) -> tuple[int, int]:
    match = re.fullmatch(r"(\d+)/(\d+)", text)
    if not match or not 1 <= int(match[1]) <= int(match[2]):
        raise pytest.UsageError(f"--part is {text!r}. Write it as 1/3, 2/3 or 3/3.")
    return int(match[1]), int(match[2])


def pytest_configure(config: pytest.Config) -> None:
    # CI's `timeout` sends SIGTERM. Treat it as Ctrl-C, so that the labs are torn down before exit.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    config.addinivalue_line("markers", "only_on(*names): needs one of these platforms or network plugins")
    config.addinivalue_line("markers", "from_kubernetes(release): needs this release, or a later one")
    config.addinivalue_line("markers", "before_kubernetes(release): needs an earlier release than this")
    config.addinivalue_line(
        "markers", "redirected: for a containerd that follows the mirror to the lab's registry"
    )
    config.addinivalue_line("markers", "two_ways: for a containerd that pulls by its transfer service or not")
    config.addinivalue_line(
        "markers", "differs_by_version: runs on every supported containerd before a release"
    )
    config.addinivalue_line("markers", "slow: takes more than ten seconds; left to scripts/test all")
    config.addinivalue_line("markers", "matrix: covered elsewhere on every change; left to scripts/test all")
    # Hypothesis looks for references to its own generator, and cannot see those that `gc.freeze` hides.
    config.addinivalue_line("filterwarnings", "ignore:It looks like `register_random` was passed")


@pytest.hookimpl(trylast=True)  # after every other selection
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if part := config.getoption("part"):
        number, count = part
        # Dealing the files by size gives each part a similar number of cases.
        by_size = [path for path, _ in Counter(item.path for item in items).most_common()]
        files = by_size[number - 1 :: count]
        config.hook.pytest_deselected(items=[item for item in items if item.path not in files])
        items[:] = [item for item in items if item.path in files]
    if (seed := config.getoption("shuffle")) is not None:
        # A file's tests stay together, because they may share an expensive fixture.
        def rank(item: pytest.Item) -> list[float]:
            names = item.nodeid.partition("::")[0], item.nodeid
            return [random.Random(f"{seed} {name}").random() for name in names]

        items.sort(key=rank)


def pytest_collection_finish() -> None:
    # Otherwise each full collection scans all imported modules and thousands of test items.
    gc.collect()
    gc.freeze()
    # Under nohup or in the background these signals are ignored, which the tests' programs would inherit.
    # They do not inherit a handler. It is set this late so that pytest-xdist's workers still ignore them.
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):
        if signal.getsignal(number) == signal.SIG_IGN:
            signal.signal(number, lambda *_: None)


def pytest_runtest_setup(item: pytest.Item) -> None:
    # trio runs ready tasks in a random order, and has no public way to seed it.
    trio._core._run._r.seed(f"{item.config.getoption('shuffle')} {item.nodeid}")
    # The user's proxy cannot reach the servers that a test starts.
    for name in PROXY_VARIABLES:
        os.environ.pop(name, None)
    if item.nodeid.startswith(SUITES_THAT_DOWNLOAD):
        os.environ.update(PROXY_VARIABLES)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None):
    try:
        with _restarted_timeout(item):
            yield
    finally:
        leaks = _collect_garbage(item)
    if nextitem is None or nextitem.path != item.path:
        gc.freeze()  # Later collections skip what has outlived this file's fixtures, and so stay cheap.
    if leaks:
        pytest.fail("\n".join(["The test has leaked:", *leaks]), pytrace=False)


def _collect_garbage(item: pytest.Item) -> list[str]:
    """Finalize a test's objects now, and return the errors. Otherwise they would fail a later test."""
    errors: list[str] = []
    hook, sys.unraisablehook = sys.unraisablehook, lambda error: errors.append(repr(error.exc_value))
    try:
        with warnings.catch_warnings(action="error"):
            # pytest still refers to the fixtures' values, and to the frames of a failed test.
            getattr(item, "funcargs", {}).clear()
            for name in ("last_exc", "last_value", "last_traceback"):
                vars(sys).pop(name, None)
            gc.collect()
    finally:
        sys.unraisablehook = hook
    return errors


@pytest.hookimpl(wrapper=True, optionalhook=True)
def pytest_timeout_set_timer(item: pytest.Item, settings):
    """Repeat a test's timeout, because the code that cleans up after the first one can hang too."""
    item.stash[TIMEOUT_SETTINGS] = settings
    is_set = yield
    remaining, _ = signal.getitimer(signal.ITIMER_REAL)
    signal.setitimer(signal.ITIMER_REAL, remaining, settings.timeout)
    return is_set


@contextmanager
def _restarted_timeout(item: pytest.Item):
    """pytest-timeout stops its timer when a test fails, which is when a teardown is most likely to hang."""
    if TIMEOUT_SETTINGS not in item.stash:
        yield
        return
    item.ihook.pytest_timeout_cancel_timer(item=item)
    item.ihook.pytest_timeout_set_timer(item=item, settings=item.stash[TIMEOUT_SETTINGS])
    try:
        yield
    finally:
        item.ihook.pytest_timeout_cancel_timer(item=item)


@pytest.hookimpl(trylast=True)
def pytest_unconfigure(config: pytest.Config) -> None:
    if hasattr(config, "workerinput"):
        return  # A finished xdist worker waits for the others. xdist then ends it, even if it hangs.
    # Python waits for all threads before it calls the exit handlers, and a broken test may have left one.
    sys.stdout.flush()
    faulthandler.dump_traceback_later(EXIT_TIMEOUT, exit=True, file=sys.__stderr__)
    atexit.register(faulthandler.cancel_dump_traceback_later)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport():
    return _fail_if_skipped_in_ci((yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report():
    return _fail_if_skipped_in_ci((yield))


def _fail_if_skipped_in_ci(report):
    if report.skipped and os.environ.get("CI") == "true" and not hasattr(report, "wasxfail"):
        report.outcome, report.longrepr = "failed", f"With CI=true, every test must run. {report.longrepr[2]}"
    return report
