from pathlib import Path

import pytest
import trio

from spegel_gossip.cli.demo.cluster import DemoError
from spegel_gossip.cli.demo.scenario import CheckError, StepRunner
from spegel_gossip.cli.demo.state import DemoState, DemoStep, StepState

LOGS = Path("/logs")


async def fail_with(error: Exception) -> None:
    raise error


class Stage:
    def __init__(self) -> None:
        self.lines: list[str] = []
        self.picture = DemoState(steps=[DemoStep("first"), DemoStep("second")])
        self.runner = StepRunner(self.picture, self.lines.append, LOGS, str)


async def test_a_step_prints_its_title_checks_and_duration(
    autojump_clock: trio.testing.MockClock,
) -> None:
    stage = Stage()

    async with stage.runner.step(0, 10):
        await trio.sleep(2)
        stage.runner.check("two and two", expected=4, seen=2 + 2)

    assert stage.lines == ["   0.0  1/2 first", "   2.0      ok: two and two", "   2.0      done in 2.0 s"]
    assert stage.picture.steps[0].state is StepState.PASSED
    assert stage.picture.steps[0].checks == ["two and two"]


async def test_a_failed_check_reports_expected_and_actual_values_and_the_log_path() -> None:
    stage = Stage()

    with pytest.raises(CheckError) as caught:
        async with stage.runner.step(1, 10):
            stage.runner.check("bytes of the registry", expected=0, seen=17)

    failure = caught.value
    assert (failure.step, failure.expected, failure.seen, failure.logs) == (
        "second",
        "bytes of the registry: 0",
        "17",
        LOGS,
    )
    assert stage.picture.steps[1].state is StepState.FAILED
    assert stage.picture.steps[1].checks == []


async def test_a_step_timeout_is_a_failed_check(
    autojump_clock: trio.testing.MockClock,
) -> None:
    stage = Stage()

    with pytest.raises(CheckError, match="completion within 10 s"):
        async with stage.runner.step(0, 10):
            await trio.sleep_forever()

    assert trio.current_time() == pytest.approx(10, abs=0.1)


async def test_a_pending_check_is_polled_and_its_duration_printed(
    autojump_clock: trio.testing.MockClock,
) -> None:
    stage = Stage()
    seen = iter([1, 2, 3])

    async def look() -> object:
        return next(seen)

    async with stage.runner.step(0, 10):
        await stage.runner.check_soon("three", look, expected=3, within=1)

    assert stage.picture.steps[0].checks == ["three, after 0.2 s"]


@pytest.mark.parametrize("stalls", [False, True])
async def test_a_check_that_times_out_reports_the_last_value(
    autojump_clock: trio.testing.MockClock, stalls: bool
) -> None:
    stage = Stage()
    looks = 0

    async def look() -> object:
        nonlocal looks
        looks += 1
        if stalls and looks > 1:
            await trio.sleep_forever()
        return "this"

    with pytest.raises(CheckError, match=r"expected so, after 3\.0 s: that; seen: this"):
        async with stage.runner.step(0, 10):
            await stage.runner.check_soon("so", look, expected="that", within=3)

    assert trio.current_time() == pytest.approx(3, abs=0.2)


async def test_a_demo_error_is_reported_with_its_step() -> None:
    stage = Stage()

    with pytest.raises(CheckError, match="first: expected no failure; seen: no such image"):
        async with stage.runner.step(0, 10):
            raise DemoError("no such image")


async def test_one_of_several_concurrent_errors_is_reported_with_its_step() -> None:
    stage = Stage()

    async def pull_twice() -> None:
        async with stage.runner.step(0, 10), trio.open_nursery() as nursery:
            nursery.start_soon(fail_with, DemoError("no such node"))
            nursery.start_soon(fail_with, DemoError("no such image"))

    with pytest.raises(CheckError, match="seen: no such") as caught:
        await pull_twice()

    assert caught.value.logs == LOGS


async def test_an_unexpected_exception_propagates() -> None:
    stage = Stage()

    async def pull() -> None:
        async with stage.runner.step(0, 10), trio.open_nursery() as nursery:
            nursery.start_soon(fail_with, KeyError("a bug"))

    with pytest.raises(BaseExceptionGroup):
        await pull()
