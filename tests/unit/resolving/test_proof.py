"""Which requests prove an outage, and how many proofs run at once."""

from collections import Counter
from dataclasses import replace

import pytest
import trio

from spegel_gossip.probes.results import PULL_WAIT, Opinion, ProbeKind
from spegel_gossip.resolving.outages.evidence import MEMORY, RUN_LENGTH, TEST_INTERVAL, TESTS_FOR_PROOF
from spegel_gossip.resolving.outages.proof import (
    MAX_PROMPT_PROOFS,
    REPOSITORY_WATCH,
    STALL_SPACING,
    OutageProver,
)
from unit.resolving.scripted import (
    APP,
    DENIED,
    DROPPED,
    ERROR,
    MANIFEST_ERROR,
    REFUSED,
    SILENT,
    TOKEN_ERROR,
    changed,
)

SLOW_TEST_SECONDS = 7
SLOW_ERROR = changed(ERROR, step_seconds=3)
SLOW_MANIFEST_ERROR = changed(MANIFEST_ERROR, step_seconds=5)


@pytest.fixture
async def prove(node):
    prover = OutageProver(node.probes, node.containerd.second_opinion)

    async def prove(probe):
        node.sent.clear()
        with trio.fail_after(PULL_WAIT):
            return await prover.prove(probe, probe.result)

    return prove


@pytest.mark.parametrize(
    ("host", "repository", "requests"),
    [
        (REFUSED, REFUSED, {ProbeKind.PING: RUN_LENGTH - 1}),
        (ERROR, ERROR, {ProbeKind.PING: RUN_LENGTH}),
        (TOKEN_ERROR, TOKEN_ERROR, {ProbeKind.TOKEN: RUN_LENGTH}),
        (DENIED, ERROR, {ProbeKind.PING: 1, ProbeKind.RESOLVE: RUN_LENGTH - 1}),
        (DENIED, MANIFEST_ERROR, {ProbeKind.RESOLVE: RUN_LENGTH - 1}),
    ],
)
async def test_a_proof_repeats_the_most_general_request_that_fails_and_one_test_renews_it(
    node, prove, host, repository, requests
):
    node.by_repository["app"] = repository

    assert await prove(await node.observe(host))
    assert (Counter(node.sent), node.containerd.tests) == (requests, TESTS_FOR_PROOF)

    await trio.sleep(2 * TEST_INTERVAL)
    assert await prove(await node.observe(host))
    assert (node.sent, node.containerd.tests) == ([], TESTS_FOR_PROOF + 1)


@pytest.mark.parametrize(("then", "requests"), [(DENIED, 1), (REFUSED, RUN_LENGTH - 1)])
async def test_an_error_that_does_not_repeat_costs_no_test_pull(node, prove, then, requests):
    probe = await node.observe(MANIFEST_ERROR)
    node.result = then

    assert not await prove(probe)
    assert (len(node.sent), node.containerd.tests) == (requests, 0)


async def test_a_failure_that_a_response_has_overtaken_gets_no_proof(node, prove):
    probe = await node.observe(ERROR)
    await node.observe(DENIED)

    assert (await prove(probe), node.sent) == (False, [])


async def test_a_failure_with_unknown_hosts_gets_no_proof(node, prove):
    assert (await prove(await node.observe(changed(ERROR, has_unknown_hosts=True))), node.sent) == (False, [])


@pytest.mark.parametrize("opinion", [Opinion.UNSURE, Opinion.GOT_FURTHER])
@pytest.mark.parametrize("failure", [ERROR, DROPPED, SLOW_ERROR])
async def test_one_test_that_does_not_fail_refutes_the_outage_for_the_next_pulls_too(
    node, prove, failure, opinion
):
    node.containerd.opinions = [opinion]
    probe = await node.observe(failure)

    assert not await prove(probe)
    await trio.sleep(0.1)
    assert (ProbeKind.RESOLVE in node.sent) == (opinion is Opinion.GOT_FURTHER)
    assert (await prove(probe), node.sent, node.containerd.tests) == (False, [], 1)


async def test_a_test_that_fails_in_a_new_way_does_not_renew_a_proof_alone(node, prove):
    assert await prove(await node.observe(REFUSED))
    await trio.sleep(2 * TEST_INTERVAL)
    node.containerd.opinions = [Opinion.SERVER_ERROR, Opinion.GOT_FURTHER]

    assert not await prove(await node.observe(REFUSED))


async def test_a_proof_waits_for_probes_that_outlast_its_tests(node, prove):
    assert await prove(await node.observe(SLOW_ERROR))


async def test_probes_replace_the_tests_that_containerd_cannot_make(node, prove):
    node.containerd.opinions = [None] * TESTS_FOR_PROOF

    assert await prove(await node.observe(ERROR))
    assert len(node.sent) == RUN_LENGTH + TESTS_FOR_PROOF


async def test_blocked_probes_do_not_replace_a_test(node, prove):
    node.containerd.opinions = [None] * TESTS_FOR_PROOF
    node.probes.registry(APP.registry).evidence.blocked(0, 0)

    assert not await prove(await node.observe(REFUSED))


async def test_a_registry_that_may_only_be_slow_gets_its_probes_slowly(node, prove):
    node.result = SILENT
    probe = node.probes.start(APP, ProbeKind.RESOLVE)
    await trio.sleep(1)

    spacings = 2
    with trio.move_on_after((spacings + 0.5) * STALL_SPACING):
        node.containerd.test_seconds = SLOW_TEST_SECONDS
        await prove(probe)

    assert (len(node.sent), node.containerd.tests) == (1 + spacings, TESTS_FOR_PROOF)


@pytest.mark.parametrize(
    ("failure", "must_wait"), [(MANIFEST_ERROR, True), (SLOW_MANIFEST_ERROR, False), (TOKEN_ERROR, False)]
)
async def test_only_the_prompt_errors_of_repositories_take_turns(node, prove, failure, must_wait):
    names = [replace(APP, repository=f"other{number}") for number in range(MAX_PROMPT_PROOFS)]
    others = [await node.observe(MANIFEST_ERROR, name) for name in names]
    node.containerd.test_seconds = SLOW_TEST_SECONDS

    async with trio.open_nursery() as pulls:
        for probe in others:
            pulls.start_soon(prove, probe)
        await trio.sleep(0.5)
        pulls.start_soon(prove, await node.observe(failure))
        await trio.sleep(0.5)
        assert (node.sent == []) == must_wait


async def test_the_slow_failure_of_one_repository_is_watched_only_while_its_pull_may_wait(node, prove):
    assert await prove(await node.observe(SLOW_MANIFEST_ERROR))
    await trio.sleep(MEMORY)

    assert node.containerd.tests == TESTS_FOR_PROOF + REPOSITORY_WATCH // TEST_INTERVAL
