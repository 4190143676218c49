import pytest

from spegel_gossip.routing.directory.messages import Advice
from spegel_gossip.routing.swarm.messages import FetchNeed, FetchRequest, ProgressState, Verdict
from spegel_gossip.routing.swarm.owner import (
    FAILED_PAUSE,
    MAX_RECEIVERS,
    MAX_UNBATCHED,
)
from spegel_gossip.routing.swarm.rollout import SILENCE_TIMEOUT, BlobRecord
from spegel_gossip.swim.names import name_hash
from unit.routing.swarm.owners import KEY, MIB, NODES, TOTAL, ScriptedOwner, source


def test_the_first_requester_fetches_and_the_others_form_a_chain() -> None:
    owner = ScriptedOwner()
    assert owner.ask("n0").verdict == Verdict.LEASE
    assert [source(owner.ask(name)) for name in NODES[1:5]] == NODES[0:4]


def test_many_readers_of_a_small_blob_form_a_binary_tree() -> None:
    owner = ScriptedOwner()
    owner.ask("n0", total=MIB)
    sources = [source(owner.ask(name, total=MIB)) for name in NODES[1:7]]
    assert sorted(sources) == ["n0", "n0", "n1", "n1", "n2", "n2"]


def test_small_layers_of_a_large_image_go_by_chains_too() -> None:
    owner = ScriptedOwner()
    owner.ask("n0", total=MIB, missing_bytes=TOTAL)
    assert [source(owner.ask(name, total=MIB)) for name in NODES[1:4]] == NODES[0:3]


def test_receivers_relay_a_blob_that_has_one_holder() -> None:
    owner = ScriptedOwner(BlobRecord(("n9",), TOTAL))
    first = owner.ask("n0")
    assert (first.verdict, source(first)) == (Verdict.READ, "n9")
    second = owner.ask("n1")
    assert (second.verdict, source(second)) == (Verdict.ATTACH, "n0")


def test_a_busy_holder_is_preferred_to_the_registry() -> None:
    owner = ScriptedOwner(BlobRecord(("n9",), TOTAL))
    owner.ask("n0")
    owner.report("n0", MIB)
    assert source(owner.ask("n1", failed=("n0",))) == "n9"


@pytest.mark.parametrize("holders", [(), ("n9",)])
def test_explain_predicts_the_actual_response(holders: tuple[str, ...]) -> None:
    owner = ScriptedOwner(BlobRecord(holders, TOTAL))
    for name in ("n0", "n1", "n0", "n2"):
        advice = [owner.owner.describe(KEY, name, owner.now, 1_000).advice for _ in range(2)]
        told = owner.ask(name)
        assert advice == [Advice(told.sources, must_wait=False, why=told.why)] * 2
        assert told.why


def test_explain_gives_the_reason_for_waiting() -> None:
    owner = ScriptedOwner()
    token = owner.ask("n0", can_serve_partial=False).token
    advice = owner.owner.describe(KEY, "n1", owner.now, 1_000).advice
    assert (advice.must_wait, advice.why) == (
        True,
        "waiting for a peer that is downloading the blob to serve it",
    )
    owner.report("n0", 0, token=token, state=ProgressState.ENDED)
    advice = owner.owner.describe(KEY, "n1", owner.now, 1_000).advice
    assert (advice.must_wait, advice.why) == (
        True,
        "the last fetch from the registry failed; retrying in a few seconds",
    )


def test_the_same_zone_goes_first() -> None:
    zones = dict.fromkeys(NODES, "far") | {"n3": "near", "n8": "near"}
    owner = ScriptedOwner(BlobRecord(("n7", "n8"), TOTAL), zones)
    assert source(owner.ask("n3")) == "n8"


def test_a_lease_holder_that_asks_again_keeps_its_lease() -> None:
    owner = ScriptedOwner()
    assert owner.ask("n0").token == owner.ask("n0", offset=MIB).token


def test_a_lease_holder_that_asks_again_reads_from_a_node_that_is_ahead() -> None:
    owner = ScriptedOwner()
    owner.ask("n0")
    owner.report("n1", 10 * MIB, token=99)  # another owner granted it
    told = owner.ask("n0", offset=MIB)
    assert source(told) == "n1"
    assert source(owner.ask("n2")) == "n0"


def test_an_interrupted_fetch_continues_if_the_other_fetch_is_behind() -> None:
    owner = ScriptedOwner()
    token = owner.ask("n0").token
    owner.report("n0", 10 * MIB, token=token)
    owner.report("n1", MIB, token=99)  # another owner granted it
    again = owner.ask("n0", offset=10 * MIB)
    assert (again.verdict, again.token) == (Verdict.LEASE, token)


def test_a_request_without_a_size_gets_no_partial_copy() -> None:
    owner = ScriptedOwner()
    owner.ask("n0")
    assert owner.ask("n1", total=0).verdict == Verdict.WAIT
    owner.known = BlobRecord(("n0",), TOTAL)
    owner.owner.holder_added(KEY, "n0", owner.now)
    owner.pass_time(0.01)
    assert owner.drain_responses()["n1"].verdict == Verdict.READ


def test_a_lease_only_request_gets_a_lease_but_no_source() -> None:
    owner = ScriptedOwner()
    assert owner.ask("n0", is_lease_only=True).verdict == Verdict.LEASE
    assert owner.ask("n1", is_lease_only=True).verdict == Verdict.WAIT
    assert owner.owner.waiting() == 0


def test_a_source_that_failed_is_not_named_again_and_its_place_is_free() -> None:
    owner = ScriptedOwner()
    owner.ask("n0")
    owner.ask("n1")
    assert source(owner.ask("n2")) == "n1"
    assert source(owner.ask("n2", failed=("n1",))) == "n0"


def test_a_silent_source_is_at_fault_only_if_it_had_more_to_send() -> None:
    owner = ScriptedOwner()
    token = owner.ask("n0").token
    owner.ask("n1")
    owner.report("n0", 5 * MIB, token=token)
    assert source(owner.ask("n1", offset=5 * MIB - 1, stalled=("n0",))) == "n0"
    assert owner.ask("n1", offset=MIB, stalled=("n0",)).verdict == Verdict.LEASE


def test_a_node_that_cannot_reach_the_only_holder_fetches_at_any_size() -> None:
    owner = ScriptedOwner(BlobRecord(("n9",), 1_000))
    assert owner.ask("n0", total=1_000).verdict == Verdict.READ
    assert owner.ask("n0", total=1_000, failed=("n9",)).verdict == Verdict.LEASE


def test_a_node_is_never_assigned_its_own_descendant() -> None:
    owner = ScriptedOwner()
    token = owner.ask("n0").token
    for name in ("n1", "n2"):
        owner.ask(name)
    owner.report("n2", 3 * MIB, parent="n1")
    owner.report("n0", 4 * MIB, token=token)
    assert source(owner.ask("n1", offset=2 * MIB)) == "n0"


def test_a_silent_holder_loses_its_lease_to_a_waiting_node() -> None:
    owner = ScriptedOwner()
    owner.ask("n0")
    owner.ask("n1")
    owner.pass_time(SILENCE_TIMEOUT - 0.5, ("n1", 0, 0))
    assert source(owner.ask("n1", stalled=("n0",))) == "n0"
    owner.pass_time(0.5, ("n1", 0, 0))
    assert owner.ask("n1", stalled=("n0",)).verdict == Verdict.LEASE
    assert owner.owner.counts["lost_silent"] == 1


def test_a_released_lease_goes_to_the_next_requester_and_its_holder_is_no_source() -> None:
    owner = ScriptedOwner()
    token = owner.ask("n0").token
    owner.ask("n1")
    owner.report("n0", 5 * MIB, token=token)
    owner.report("n0", 5 * MIB, token=token, state=ProgressState.IDLE)
    owner.report("n0", 6 * MIB)
    assert owner.ask("n1", offset=5 * MIB).verdict == Verdict.LEASE
    assert owner.owner.counts["lost_stalled"] == 1


def test_a_stale_idle_report_does_not_end_a_newer_lease() -> None:
    owner = ScriptedOwner()
    owner.ask("n0")
    owner.report("n0", 0, state=ProgressState.IDLE)
    assert len(owner.owner.views(owner.now)) == 1


def test_a_lease_lives_for_as_long_as_it_takes_to_commit() -> None:
    owner = ScriptedOwner()
    token = owner.ask("n0").token
    owner.pass_time(300.0, ("n0", TOTAL, token))
    assert source(owner.ask("n1")) == "n0"


def test_leases_back_off_after_pulls_that_fail_without_a_byte() -> None:
    owner = ScriptedOwner()
    owner.ask("n0")
    for pause in (FAILED_PAUSE, 2 * FAILED_PAUSE, 4 * FAILED_PAUSE, 4 * FAILED_PAUSE):
        [fetching] = [view.holder for view in owner.owner.views(owner.now)]
        owner.ask("n1" if fetching == "n0" else "n0", total=0)
        owner.report(fetching, 0, state=ProgressState.ENDED)
        other = "n1" if fetching == "n0" else "n0"
        owner.pass_time(pause - 0.01, (other, 0, 0))
        assert owner.drain_responses() == {}
        owner.pass_time(0.02, (other, 0, 0))
        assert owner.drain_responses()[other].verdict == Verdict.LEASE


def test_the_reader_of_a_departed_node_is_not_waited_for() -> None:
    owner = ScriptedOwner()
    token = owner.ask("n0").token
    owner.ask("n1")
    owner.report("n0", 2 * MIB, token=token)
    owner.report("n1", MIB, parent="n0")
    owner.owner.member_gone("n0", owner.now)
    assert owner.ask("n2").verdict == Verdict.LEASE


def test_a_stale_report_does_not_reattach_a_waiting_node() -> None:
    owner = ScriptedOwner()
    owner.ask("n0")
    assert owner.ask("n1", total=0).verdict == Verdict.WAIT
    owner.report("n1", 0, parent="n0")
    assert source(owner.ask("n2")) == "n0"


def test_the_second_owner_learns_of_a_changed_source() -> None:
    owner = ScriptedOwner()
    owner.report("n0", 2 * MIB, token=7)
    owner.report("n1", MIB, parent="n2")
    owner.report("n2", MIB, parent="n1")
    owner.report("n1", MIB, parent="n0")
    assert source(owner.ask("n3", failed=("n0", "n1"))) == "n2", "bytes reach it by way of the others"


def test_bytes_that_come_from_an_unheard_node_are_waited_for() -> None:
    owner = ScriptedOwner()
    owner.report("n1", MIB, parent="n0")
    owner.report("n1", 2 * MIB, parent="n0")
    assert owner.ask("n2", total=0).verdict == Verdict.WAIT


def test_the_second_owner_learns_of_leases_and_readers_by_their_reports() -> None:
    owner = ScriptedOwner(BlobRecord(is_first=False))
    assert owner.ask("n0").verdict == Verdict.YOUNG
    owner.report("n0", 2 * MIB, token=7)
    owner.report("n1", MIB, parent="n0")
    assert source(owner.ask("n2", must_decide=True)) == "n1"


@pytest.mark.parametrize(
    ("known", "must_decide"),
    [
        (BlobRecord(is_first=False, is_former=True), False),
        (BlobRecord(is_young=True), True),
        (BlobRecord(), False),
    ],
)
def test_an_owner_that_may_decide_grants_the_lease(known: BlobRecord, must_decide: bool) -> None:
    assert ScriptedOwner(known).ask("n0", must_decide=must_decide).verdict == Verdict.LEASE


@pytest.mark.parametrize("is_first", [True, False])
def test_a_lease_in_place_of_a_silent_owner_is_counted_as_that(is_first: bool) -> None:
    owner = ScriptedOwner(BlobRecord(is_first=is_first))
    owner.ask("n0", must_decide=True)
    assert owner.owner.counts == {"granted": 1, "stood_in": 0 if is_first else 1}


def test_a_young_owner_responds_young() -> None:
    assert ScriptedOwner(BlobRecord(is_young=True)).ask("n0").verdict == Verdict.YOUNG


def test_readers_wait_for_a_node_that_cannot_serve_partial_copies() -> None:
    owner = ScriptedOwner()
    token = owner.ask("n0", can_serve_partial=False).token
    assert owner.ask("n1").verdict == Verdict.WAIT
    owner.report("n0", TOTAL, token=token, state=ProgressState.DONE)
    owner.pass_time(0.01)
    assert source(owner.drain_responses()["n1"]) == "n0"


def test_a_silent_node_and_its_pending_request_are_forgotten() -> None:
    owner = ScriptedOwner()
    owner.ask("n0")
    owner.ask("n1", total=0)
    owner.pass_time(2 * SILENCE_TIMEOUT + 0.5)
    assert owner.owner.next_timer_at() is None
    assert owner.owner.waiting() == 0


def test_nodes_beyond_the_bound_fetch_for_themselves(monkeypatch: pytest.MonkeyPatch) -> None:
    assert MAX_RECEIVERS >= 4_096
    monkeypatch.setattr("spegel_gossip.routing.swarm.owner.MAX_RECEIVERS", 2)
    owner = ScriptedOwner()
    assert [owner.ask(name).verdict for name in NODES[:3]] == [Verdict.LEASE, Verdict.ATTACH, Verdict.REFUSED]


def test_a_slow_node_does_not_wait_for_a_place_that_only_its_suspects_have():
    owner = ScriptedOwner()
    for name in NODES[:3]:
        owner.ask(name)
    need = FetchNeed(0, TOTAL, slow=(name_hash("n1"),), is_slow=True)
    assert (
        source(owner.owner.handle_request("n3", FetchRequest(99, KEY, 0, need), (), (), owner.now, 1_000))
        == "n2"
    )


def test_an_untested_node_gets_no_lease_but_may_read():
    owner = ScriptedOwner()
    assert owner.ask("n0", is_untested=True).verdict == Verdict.TEST
    assert owner.ask("n1").verdict == Verdict.LEASE
    assert source(owner.ask("n0", is_untested=True)) == "n1"


def test_the_requests_of_a_large_herd_are_decided_in_one_batch():
    names = [f"n{number}" for number in range(MAX_UNBATCHED + 100)]
    owner = ScriptedOwner(zones=dict.fromkeys(names, "z"))
    waiting = [name for name in names if owner.ask(name).verdict == Verdict.WAIT]
    assert waiting == names[MAX_UNBATCHED:]

    owner.owner.handle_timer(owner.now)

    verdicts = {name: response.verdict for name, response in owner.drain_responses().items()}
    assert verdicts == dict.fromkeys(waiting, Verdict.ATTACH)
