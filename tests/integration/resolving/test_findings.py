"""What `doctor` reports about pulls and probes that fail."""

import pytest

from integration.resolving.mirrors import NAME, NEW, OLD, OUTAGE_REPORTED, SOURCE, let_pass
from spegel_gossip.ledger.attempts import FAILING_AFTER, RETRY_AFTER
from spegel_gossip.probes.results import ProbeOutcome
from spegel_gossip.resolving import upstreams
from spegel_gossip.resolving.outages.survey_queue import SURVEY_INTERVAL_MS


async def test_doctor_suggests_a_declaration_while_pulls_of_a_held_image_keep_failing(start):
    mirror = await start()
    await mirror.pull(OLD)

    def is_suggested():
        command = f"outage start {NAME.registry}/{NAME.repository} "
        return any(command in one.remedy for one in mirror.parts.report.findings())

    for attempts in range(1, FAILING_AFTER + 1):
        await mirror.resolve()
        await mirror.resolve("missing")
        await let_pass(RETRY_AFTER)
        assert is_suggested() == (attempts == FAILING_AFTER)
    await mirror.pull(OLD)
    assert not is_suggested()


async def test_doctor_says_what_a_probe_saw_if_a_ban_fails_the_pulls(start):
    mirror = await start()
    await mirror.pull(OLD)
    mirror.is_banned = True
    for _ in range(FAILING_AFTER):
        await mirror.resolve()
        await let_pass(RETRY_AFTER)

    [warning] = (one for one in mirror.parts.report.findings() if one.remedy)

    assert "a probe got" in warning.summary
    assert "imagePullSecrets" not in warning.remedy


async def test_images_of_a_registry_that_no_probe_has_reached_have_no_cover(start):
    mirror = await start()
    mirror.outcome = ProbeOutcome.FAILED
    await mirror.add(OLD, SOURCE)

    assert [await mirror.resolve() for _ in range(FAILING_AFTER)] == [OUTAGE_REPORTED] * FAILING_AFTER
    await mirror.request("HEAD", "manifests/v1", registry="other.test")
    assert any("no outage cover" in one.summary for one in mirror.parts.report.findings())


@pytest.mark.parametrize("has_reached_it", [False, True], ids=["from the start", "newly"])
async def test_a_blocked_token_service_is_named_until_a_probe_passes_it(start, has_reached_it):
    mirror = await start()

    def warnings():
        return [one.summary for one in mirror.parts.report.findings() if one.remedy]

    if has_reached_it:
        await mirror.pull(NEW)
        await let_pass(SURVEY_INTERVAL_MS / 1000)
    mirror.reaches_token_service = False
    await mirror.pull(OLD)
    await let_pass(upstreams.CHECK_INTERVAL)
    await mirror.reach()

    [warning] = warnings()
    assert "fail at its token service (auth.test: connection refused)" in warning

    mirror.reaches_token_service = True
    await mirror.parts.report.recheck()
    assert warnings() == []
