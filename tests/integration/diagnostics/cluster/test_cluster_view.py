"""`doctor --cluster`, `images` and the page's polls, from the command line to other members' peer ports."""

import json
from contextlib import ExitStack

import pytest
import trio
from msgspec.structs import replace

from fakes.reporting_members import ReportingMembers, held_image
from fakes.timed_pulls import exported_ratio, slower_from_peers
from lab.ports import free_port
from spegel_gossip.cli.main import run_cli
from spegel_gossip.diagnostics.admin.server import AdminServer
from spegel_gossip.diagnostics.cluster.reports import NodeTraffic, ReportedFinding, StatusReport
from spegel_gossip.diagnostics.cluster.shared_poll import STALE_INTERVAL, SharedPoll
from spegel_gossip.diagnostics.cluster.view import DEPARTURE_GRACE
from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.interfaces.messages import encode
from spegel_gossip.net.wire.keyring import Keyring
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.member import MemberState


@pytest.fixture
async def cluster():
    with ExitStack() as stack:
        async with trio.open_nursery() as nursery:
            members = ReportingMembers(nursery, stack)
            await members.add("n1", zone="east")
            yield members
            nursery.cancel_scope.cancel()


@pytest.fixture
async def cli(cluster, nursery, tmp_path, capsys):
    view, path = cluster.view(), tmp_path / "admin.sock"
    routes = {"/cluster/findings": view.findings, "/cluster/images": view.images}
    await nursery.start(AdminServer(path, routes).run)

    async def run(*arguments):
        code = await trio.to_thread.run_sync(run_cli, [*arguments, f"--admin-socket={path}"])
        return code, *capsys.readouterr()

    return run


def reporting(check, level, summary, cause=""):
    return encode(StatusReport((ReportedFinding(check, level, cause, summary, "fix it"),)))


def problems(health):
    return [(one["check"], one["level"], one["nodes"]) for one in health["findings"]]


async def test_a_healthy_node_reports_the_failures_of_others_as_one_group(cluster, cli):
    assert (await cli("doctor", "--cluster"))[0] == 0
    for name in ("n10", "n2"):
        status = reporting("hosts-read", "fail", f"{name}\x1b[2J", "containerd bypasses the mirror")
        await cluster.add(name, status=status)

    code, out, _ = await cli("doctor", "--cluster")

    assert code == 1
    assert "containerd bypasses the mirror on 2 of 3 nodes: n2 and n10" in out
    assert "docs/operations.md#hosts-read" in out
    assert "\x1b" not in out


async def test_a_dead_node_is_one_problem_and_not_one_of_each_observer(cluster, cli):
    finding = ReportedFinding("members", "warn", "", "n9 stopped responding", "fix it", about=("n9",))
    for name in ("n2", "n3"):
        await cluster.add(name, status=encode(StatusReport((finding,))))

    _, out, _ = await cli("doctor", "--cluster")

    assert "members (2/3 ok)" in out
    assert "n9 stopped responding (seen by 2 nodes)" in out
    health = await cluster.view().findings({})
    assert (health["nodes"], health["failing"]) == (4, 1)


async def test_the_verdict_pairs_the_pulls_of_different_members(cluster, cli):
    assert "Speed is unknown" in (await cli("doctor", "--cluster"))[1]
    for name, pull in zip(("n2", "n3"), slower_from_peers("web"), strict=True):
        await cluster.add(name, status=encode(StatusReport(timed_pulls=(pull,))))

    _, out, _ = await cli("doctor", "--cluster")

    assert "from peers at 5 MB/s, and from the registry at 10 MB/s (1 pair of pulls)." in out


async def test_only_the_first_member_exports_the_verdict(cluster, nursery, monkeypatch):
    monkeypatch.setattr("spegel_gossip.diagnostics.cluster.view.SPEED_POLL_INTERVAL", 0.01)
    for name in ("n2", "n3", "n4"):
        await cluster.add(name, status=encode(StatusReport(timed_pulls=slower_from_peers(name))))

    async def until_exported(ratio):
        with trio.fail_after(30):
            while exported_ratio() != ratio:
                await trio.lowlevel.checkpoint()

    nursery.start_soon(cluster.view().export_speed, lambda: 100)
    await until_exported(2)
    await cluster.add("a")
    await until_exported(None)


async def test_dead_nodes_are_one_problem_until_discovery_drops_them(cluster):
    for name, dead in (("n2", ("n8",)), ("n3", ("n8", "n9"))):
        finding = ReportedFinding("members", "warn", "", f"{dead} stopped responding", "fix it", about=dead)
        await cluster.add(name, status=encode(StatusReport((finding,))))
    for name in ("n8", "n9"):
        await cluster.add(name, state=MemberState.DEAD)
    view = cluster.view(seed_dns="peers.example")

    async def verdict(listed):
        cluster.seeds = [member.address for member in cluster.members[:listed]]
        health = await view.findings({})
        return (
            health["level"],
            health["nodes"],
            health["failing"],
            [one["title"] for one in health["findings"]],
        )

    assert (await verdict(5))[0] == "warn", "a deleted Node's pod is still listed"
    cluster.members[3].state_age = DEPARTURE_GRACE
    assert await verdict(5) == ("fail", 5, 2, ["n8 and n9 stopped responding (seen by 2 nodes)"])
    assert await verdict(4) == ("fail", 4, 1, ["n8 stopped responding (seen by 2 nodes)"])
    assert await verdict(3) == ("ok", 3, 0, [])


@pytest.mark.parametrize(
    ("early", "from_peers", "warns"), [(300, 0, True), (60, 0, False), (300, 900, False)]
)
async def test_new_nodes_that_pull_most_bytes_before_their_mirrors_warn(
    cluster, cli, early, from_peers, warns
):
    report = StatusReport(early_bytes=early * 10**6, peer_bytes=from_peers * 10**6)
    for name in ("n2", "n3"):
        await cluster.add(name, status=encode(report))

    _, out, _ = await cli("doctor", "--cluster")

    assert (f"new nodes pulled {2 * early} MB" in out) == ("startupTaint.addToNewNodes" in out) == warns


async def test_findings_are_grouped_by_their_cause_whatever_their_quantities(cluster):
    for name, registry, age in [("n2", "10.0.0.1", 3), ("n3", "10.0.0.1", 41), ("n4", "10.0.0.2", 3)]:
        cause = f"{registry} is down"
        await cluster.add(name, status=reporting("registry", "warn", f"{cause} ({age} s ago)", cause))

    assert [nodes for *_, nodes in problems(await cluster.view().findings({}))] == [["n2", "n3"], ["n4"]]


async def test_older_releases_are_listed_without_failing(cluster, cli):
    await cluster.add("n2", version="0.2.0")
    await cluster.add("n3", version="0.10.0")

    code, out, _ = await cli("doctor", "--cluster", "--json")

    assert (code, json.loads(out)["responded"]) == (0, 3)
    assert problems(json.loads(out)) == [("versions", "warn", ["n1", "n2"])]


async def test_members_without_a_valid_report_fail_the_check(cluster):
    await cluster.add("frozen", is_frozen=True)
    await cluster.add("garbled", status=b"\xc1")

    assert problems(await cluster.view().findings({})) == [("responding", "fail", ["frozen", "garbled"])]


async def test_a_member_that_lists_no_images_is_named(cluster, cli):
    await cluster.add("n2", has_reports=False)

    assert "not counted: n2" in (await cli("images"))[2]


@pytest.mark.parametrize(("settings", "level"), [({"seed_dns": "peers.example"}, "fail"), ({}, "warn")])
async def test_seeds_that_are_not_members_are_reported(cluster, settings, level):
    await cluster.add("split", state=MemberState.DEAD, state_age=DEPARTURE_GRACE)
    await cluster.add("just-left", state=MemberState.LEFT)
    await cluster.add("not-back", state=MemberState.LEFT, state_age=600.0)
    stranger = await cluster.add("other-key", keyring=Keyring((bytes(32),)))
    await cluster.add("n1")  # A second address of a member.
    cluster.seeds = [member.address for member in cluster.members]
    del cluster.members[-2:]

    health = await cluster.view(**settings).findings({})

    assert problems(health) == [("joined", level, [str(stranger.address), "not-back", "split"])]


async def test_many_different_problems_fit_a_screen_and_hide_no_check(cluster, cli):
    for number in range(60):
        await cluster.add(f"m{number}", status=reporting("peer-tcp", "fail", f"cannot reach x{number}"))
    await cluster.add("late", status=reporting("a-future-check", "warn", "something new"))

    _, out, _ = await cli("doctor", "--cluster")

    assert len(out.splitlines()) <= 34
    assert "something new (on 1 of 62 nodes: late)" in out


async def test_cluster_and_image_exclude_each_other(cli):
    assert (await cli("doctor", "--cluster", "nginx"))[0] == 2


async def test_ten_thousand_images_are_listed_and_searched(cluster, cli, monkeypatch):
    # All members share one event loop, so decoding one large report counts against the timeout of the next.
    monkeypatch.setattr("spegel_gossip.diagnostics.cluster.collector.REPORT_TIMEOUT", 20.0)
    cluster.members[0].images = encode([held_image(number) for number in range(10_000)])
    await cluster.add("n2", zone="west", images=encode([held_image(number) for number in range(9_999)]))

    assert len((await cli("images"))[1].splitlines()) == 1 + 10_000
    _, row = (await cli("images", "APP-77:*"))[1].splitlines()
    assert row.split()[-4:] == ["linux/amd64", "2", "east,west", "covered"]
    _, row = (await cli("images", "--at-risk"))[1].splitlines()
    assert "app-9999:v1" in row
    assert row.endswith("single copy, on n1")


def private_images(count, *, in_use):
    return [replace(held_image(number), gap="private", is_in_use=number < in_use) for number in range(count)]


async def test_the_page_reaches_every_image_without_cover(cluster):
    cluster.members[0].images = encode([*map(held_image, range(30, 40)), *private_images(30, in_use=4)])
    view = cluster.view()

    pages = [await view.page_images({"uncovered": "1", "offset": offset}) for offset in ("0", "25")]

    assert len({row["name"] for page in pages for row in page["images"]}) == pages[0]["uncovered"] == 30
    assert [row["in_use"] for row in pages[0]["images"][:5]] == [True] * 4 + [False]
    assert (await view.page_images({"pattern": "no such image"}))["overall"]["uncovered"] == 30
    with pytest.raises(ValueError, match="offset must be a whole number"):
        await view.page_images({"offset": "-1"})


async def test_the_list_narrows_to_the_images_in_use_and_gives_the_remedy(cluster, cli):
    cluster.members[0].images = encode([held_image(9), *private_images(3, in_use=1)])

    _, out, err = await cli("images", "--in-use", "--uncovered")

    _, row = out.splitlines()
    assert "app-0:v1" in row
    assert row.endswith("none   not public; single copy, on n1")
    assert "1 image: 1 without outage cover, 1 with a single copy" in err
    assert r"--resolve-policy '^registry\.example/=login'" in err
    assert "\n\nnot public: " in err


async def test_images_with_one_gap_share_a_remedy_whose_command_names_the_first(cluster, cli):
    cluster.members[0].images = encode([held_image(number, is_complete=False) for number in (1, 2)])

    _, _, err = await cli("images")

    assert err.count("prefetch") == 1
    assert f"`spegel-gossip prefetch {held_image(1).name}`" in err
    assert f"@{held_image(1).digest}`" in err.partition("content fetch")[2]


async def test_a_member_behind_a_firewall_makes_cover_unknown(cluster, cli):
    cluster.members[0].images = encode([held_image(1)])
    await cluster.add("n2", has_reports=False)
    assert " covered " in (await cli("images"))[1]
    (await cluster.add("n3")).address = Address("127.0.0.1", free_port())

    _, out, err = await cli("images")

    assert "unknown  the peer port fails on n3" in out
    assert "open the peer port" in err


@pytest.mark.parametrize(
    ("live", "is_listed", "settings", "unreachable"),
    [
        pytest.param(0, False, {}, ["lost"], id="this node may be the one that is cut off"),
        pytest.param(1, True, {"seed_dns": "peers.example"}, ["lost"], id="discovery still lists it"),
        pytest.param(1, False, {"seed_dns": "peers.example"}, [], id="it has been removed"),
        pytest.param(2, True, {}, ["lost"], id="a static seed"),
        pytest.param(2, False, {}, ["lost"], id="a member that the static seeds lack"),
    ],
)
async def test_a_dead_member_may_be_behind_a_firewall(cluster, live, is_listed, settings, unreachable):
    cluster.members[0].images = encode([held_image(1)])
    for number in range(live):
        await cluster.add(f"live-{number}")
    lost = await cluster.add("lost", state=MemberState.DEAD)
    lost.address = Address("127.0.0.1", free_port())
    cluster.seeds = [
        member.address for member in cluster.members if is_listed or (live and member is not lost)
    ]

    catalog = await cluster.view(**settings).images({})

    assert list(catalog["unreachable"]) == unreachable
    assert [row["cover"] for row in catalog["images"]] == ["unknown" if unreachable else "covered"]


async def test_a_static_seed_that_has_never_joined_makes_cover_unknown(cluster):
    cluster.members[0].images = encode([held_image(1)])
    await cluster.add("n2")
    cluster.seeds = [stranger := Address("127.0.0.1", free_port())]

    (row,) = (await cluster.view().images({}))["images"]

    assert (row["cover"], row["reason"]) == ("unknown", f"the peer port fails on {stranger}")


async def test_a_dead_member_leaves_no_doubt_among_layouts(cluster):
    cluster.members[0].platform = ""
    await cluster.add("lost", state=MemberState.DEAD)

    assert (await cluster.view().images({}))["unreachable"] == {}


async def test_a_dead_member_whose_address_has_a_new_name_leaves_no_doubt(cluster):
    cluster.members[0].images = encode([held_image(1)])
    renamed = await cluster.add("renamed")
    (await cluster.add("former", state=MemberState.DEAD)).address = renamed.address

    assert (await cluster.view().images({}))["unreachable"] == {}


@pytest.mark.parametrize("hangs", [True, False])
async def test_seeds_that_cannot_be_looked_up_make_cover_unknown(cluster, monkeypatch, hangs):
    cluster.members[0].images = encode([held_image(1)])
    view = cluster.view(seed_dns="peers.example")
    cluster.seeds, cluster.are_seeds_complete = [cluster.members[0].address], hangs
    if hangs:
        monkeypatch.setattr("spegel_gossip.diagnostics.cluster.view.DISCOVERY_TIMEOUT", 0)
        monkeypatch.setattr(view, "_find_seeds", trio.sleep_forever)

    (row,) = (await view.images({}))["images"]

    assert (row["cover"], row["reachable_cover"]) == ("unknown", "covered")


@pytest.mark.parametrize("down", [(), ("other.example",), ("registry.example",)])
async def test_doctor_counts_the_images_in_use_without_cover_and_warns_in_their_outage(cluster, cli, down):
    cluster.members[0].images = encode([held_image(9), *private_images(3, in_use=2)])
    await cluster.add("n2", status=encode(StatusReport(registries_down=down)))

    _, out, _ = await cli("doctor", "--cluster")

    assert "Images in use without outage cover: 2 of 3" in out
    is_down = "registry.example" in down
    assert ("no outage cover for 2 images in use" in " ".join(out.split())) == ("=fallback" in out) == is_down


async def test_a_registry_whose_probes_only_fail_gets_no_all_clear(cluster):
    await cluster.add("n2", status=encode(StatusReport(registries_failing=("a.test", "b.test"))))
    await cluster.add("n3", status=encode(StatusReport(registries_down=("b.test",))))

    overview = await cluster.view().page_overview({})

    assert (overview["registries_failing"], overview["registries_down"]) == ({"a.test": 1}, {"b.test": 1})


async def test_a_member_that_is_still_reading_manifests_is_asked_again(cluster, nursery):
    slow = await cluster.add("n2", images=None)

    async def finish():
        while slow.requests < 2:
            await trio.lowlevel.checkpoint()
        slow.images = encode([held_image(1)])

    nursery.start_soon(finish)

    assert (await cluster.view().images({}))["total"] == 1


async def test_concurrent_viewers_share_one_request_per_member_and_report(cluster):
    traffic = NodeTraffic("n2", 0, 1, 20), NodeTraffic("n3", 0, 1, 20)
    status = encode(StatusReport(traffic=traffic, registries_down=("registry.example",)))
    others = [await cluster.add(name, status=status) for name in ("n2", "n3")]
    view = cluster.view()

    async with trio.open_nursery() as viewers:
        for number in range(50):
            viewers.start_soon(view.page_overview, {})
            viewers.start_soon(view.page_images, {"pattern": str(number)})

    assert [member.requests for member in others] == [2, 2]
    overview = await view.page_overview({})
    assert (overview["upstream"], overview["peers"]) == (2, 40)
    assert overview["registries_down"] == {"registry.example": 2}


async def test_polling_is_rate_limited_and_stops_without_viewers(nursery, autojump_clock):
    polls = []

    async def poll(_deadline):
        polls.append(trio.current_time())
        await trio.sleep(1)
        return len(polls)

    shared = SharedPoll(poll, timeout=5, interval=lambda: 9)
    nursery.start_soon(shared.run)
    await trio.sleep(1000)
    while trio.current_time() < 1025:
        with trio.move_on_after(0.1):  # A viewer that disconnects before the result.
            await shared.get()
        await trio.sleep(0.1)
    await trio.sleep(1000)

    assert len(polls) == 3


async def test_a_failed_poll_fails_only_its_viewers(nursery):
    results = []

    async def poll(_deadline):
        return results.pop()

    shared = SharedPoll(poll, timeout=5, interval=lambda: 0)
    nursery.start_soon(shared.run)
    with pytest.raises(SpegelGossipError):
        await shared.get()
    results.append("recovered")

    assert await shared.get() == "recovered"


async def test_a_slow_poll_is_cut_short_only_if_there_is_no_earlier_result_to_show(nursery, autojump_clock):
    async def poll(deadline):
        with trio.move_on_at(deadline):
            await trio.sleep(8)
            return "whole"
        return "partial"

    shared = SharedPoll(poll, timeout=5, interval=lambda: 20)
    nursery.start_soon(shared.run)

    assert [await shared.get() for _ in range(3)] == ["partial", "partial", "whole"]
    await trio.sleep(20 + STALE_INTERVAL + 1)
    assert await shared.get() == "partial"


@pytest.fixture
async def stuck_poll(monkeypatch):
    """One silent member takes the only place for a request, until the poll's time is over."""
    for name in ("collector.MAX_REQUESTS", "collector.MAX_LIST_REQUESTS", "view.COMMAND_TIMEOUT"):
        monkeypatch.setattr(f"spegel_gossip.diagnostics.cluster.{name}", 1)
    with ExitStack() as stack:
        async with trio.open_nursery() as nursery:
            members = ReportingMembers(nursery, stack)
            await members.add("n1", images=encode([held_image(1)]))
            await members.add("n2", is_frozen=True)
            await members.add("n3")
            yield members
            nursery.cancel_scope.cancel()


async def test_a_poll_that_runs_out_of_time_shows_what_it_has_and_blames_nobody(stuck_poll):
    view = stuck_poll.view()

    health, catalog = await view.findings({}), await view.images({})

    assert stuck_poll.members[2].requests == 0
    assert (health["partial"], health["responded"], health["unchecked"], health["failing"]) == (True, 1, 2, 0)
    assert [one["title"].partition(" (")[0] for one in health["findings"]] == [
        "this report is partial: there was no time to check 2 of 3 members"
    ]
    assert (catalog["partial"], catalog["total"], list(catalog["missing"])) == (True, 1, ["n2", "n3"])
