"""Options and marks that every suite shares."""

import gc
import os
import signal

import pytest
from hypothesis import HealthCheck, settings

# Property tests use the same examples on every run, so that results are reproducible. To try new examples,
# run `scripts/test search`.
settings.register_profile(
    "fixed", derandomize=True, database=None, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.register_profile("search", settings.get_profile("fixed"), derandomize=False, print_blob=True)
settings.load_profile("fixed")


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
        choices=("k3s", "kubeadm", "kubeadm-ipv6"),
        help="the platform of the tests in tests/kube",
    )


def pytest_configure(config: pytest.Config) -> None:
    # CI's `timeout` sends SIGTERM. Treat it as Ctrl-C, so that the labs are torn down before exit.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    config.addinivalue_line("markers", "only_on(platform): needs a feature of k3s or of kubeadm in the lab")
    config.addinivalue_line("markers", "two_ways: for a containerd that pulls by its transfer service or not")
    config.addinivalue_line("markers", "slow: takes more than ten seconds; left to scripts/test all")
    config.addinivalue_line("markers", "matrix: covered elsewhere on every change; left to scripts/test all")


def pytest_collection_finish() -> None:
    # Otherwise each full collection scans all imported modules and thousands of test items.
    gc.freeze()
    # Under nohup or in the background these signals are ignored, which the tests' programs would inherit.
    # They do not inherit a handler. It is set this late so that pytest-xdist's workers still ignore them.
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):
        if signal.getsignal(number) == signal.SIG_IGN:
            signal.signal(number, lambda *_: None)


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
