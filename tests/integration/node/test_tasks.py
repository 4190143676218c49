import pytest
import trio
from prometheus_client import REGISTRY
from structlog.testing import capture_logs

from spegel_gossip.errors import ConfigError
from spegel_gossip.node.resolution import contain
from spegel_gossip.node.tasks import FAILURE_TTL, Supervisor, TaskFailures
from spegel_gossip.probes.results import ProbeOutcome
from spegel_gossip.util.findings import Check, Diagnosis


@pytest.fixture(autouse=True)
def unrendered_logs():
    """structlog's default renderer takes half a second for each traceback."""
    with capture_logs():
        yield


async def test_an_optional_task_restarts_with_backoff_and_is_reported_for_a_while(nursery, autojump_clock):
    failures = TaskFailures()
    tasks, starts = Supervisor(nursery, failures), []

    def counted():
        return REGISTRY.get_sample_value("spegel_gossip_task_failures_total", {"task": "hosts"}) or 0

    async def run(task_status):
        starts.append(trio.current_time())
        if len(starts) <= 8:
            raise KeyError("bug")
        task_status.started()

    before = counted()
    await tasks.start("hosts", run)
    await trio.sleep(300)

    assert starts == [0, 1, 3, 7, 15, 31, 63, 123, 183]
    assert counted() - before == 8
    assert ["KeyError: 'bug'" in one.summary for one in failures.findings()] == [True]
    await trio.sleep(FAILURE_TTL)
    assert list(failures.findings()) == []


async def test_an_invalid_setting_stops_the_start(nursery):
    async def run(task_status):
        raise ConfigError("--admin-socket")

    with pytest.raises(ConfigError):
        await Supervisor(nursery, TaskFailures()).start("admin", run)


async def test_only_an_essential_listener_can_stop_the_stores_events(nursery):
    tasks, calls = Supervisor(nursery, TaskFailures()), []

    async def fail(event):
        calls.append(event)
        raise KeyError("bug")

    for name in ("ledger", "resolver", "warmer"):
        tasks.subscribe(name, fail)

    with pytest.raises(KeyError):
        await tasks.emit("event")
    assert calls == ["event"] * 2


async def test_a_failing_health_check_does_not_hide_the_others():
    failures = TaskFailures()
    diagnosis = Diagnosis(lambda: failures.guard("findings"))
    for source in (lambda: 1 / 0, lambda: [Check.CLOCK.ok("fine")], failures.findings):
        diagnosis.add(source)

    assert [one.check for one in diagnosis.findings()] == [Check.NODE, Check.CLOCK]


async def test_a_probe_that_raises_is_inconclusive():
    async def probe():
        raise RuntimeError("can't start new thread")

    assert (await contain(probe)()).outcome is ProbeOutcome.INCONCLUSIVE
