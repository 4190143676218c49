"""The status page in a real Chromium, with nodes in every state. `PICTURES=DIR` saves screenshots."""

import os
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from browser.page import find_holders, pull_rows
from browser.relay import Relay
from browser.scenes import HOSTILE_NAME, LONG_NAME
from browser.webdriver import ENTER, TAB, Browser, chromium
from lab.ports import free_port
from lab.process import wait_until
from lab.urls import read_url
from spegel_gossip.diagnostics.status.app import MAX_VIEWERS

TESTS = Path(__file__).parents[1]
WAIT_TIMEOUT = 60.0
PICTURES = os.environ.get("PICTURES")

POOR_CONTRAST = """
const behind = (element) => {
  for (let at = element; at; at = at.parentElement) {
    const color = getComputedStyle(at).backgroundColor;
    if (!color.endsWith(", 0)")) return color;
  }
  return "rgb(255, 255, 255)";
};
const light = (color) => {
  const [r, g, b] = color.match(/[0-9.]+/g).map((one) => {
    const part = one / 255;
    return part <= 0.04045 ? part / 12.92 : ((part + 0.055) / 1.055) ** 2.4;
  });
  return 0.2126 * r + 0.7152 * g + 0.0722 * b;
};
const poor = [], texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
while (texts.nextNode()) {
  const text = texts.currentNode.data.trim(), element = texts.currentNode.parentElement;
  if (!text || element.matches("script") || !element.checkVisibility()) continue;
  const [more, less] = [light(getComputedStyle(element).color), light(behind(element))].sort((x, y) => y - x);
  if ((more + 0.05) / (less + 0.05) < 4.5) poor.push(text);
}
return poor;
"""
"""Finds the texts whose contrast is below WCAG 2 level AA."""

CUT_OFF = """
return [...document.querySelectorAll(".row > *")]
  .filter((cell) => cell.checkVisibility() && cell.scrollWidth > cell.clientWidth)
  .map((cell) => cell.innerText);
"""
"""Finds the cells that are too narrow for their content."""


class Stage:
    """Serves the status page for successive cluster states at the same address."""

    def __init__(self, browser: Browser) -> None:
        self.port = free_port()
        self.browser = browser
        self.process: subprocess.Popen[bytes] | None = None

    def play(self, scene: str) -> None:
        self.end()
        argv = [sys.executable, "-m", "browser.scenes", scene, str(self.port)]
        self.process = subprocess.Popen(argv, cwd=TESTS, env=os.environ | {"PYTHONPATH": "support"})
        wait_until(self.answers, what=f"the scene {scene}", timeout=WAIT_TIMEOUT)

    def show(self, scene: str) -> None:
        self.play(scene)
        self.browser.open(f"http://127.0.0.1:{self.port}/")
        self.wait_for("members", "alive")
        self.wait_for("healthy", " of ")
        self.wait_for("image-note", "in use")

    def answers(self) -> bool:
        try:
            read_url(f"http://127.0.0.1:{self.port}/livez", timeout=1)
        except OSError:
            return False
        return True

    def text(self, id_: str) -> str:
        return self.browser.text(id_)

    def wait_for(self, id_: str, text: str) -> None:
        wait_until(lambda: text in self.text(id_), what=f"{text!r} in #{id_}", timeout=WAIT_TIMEOUT)

    def picture(self, name: str) -> None:
        if PICTURES:
            self.browser.save(Path(PICTURES) / f"{name}.png")

    def end(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as page:
        yield page


@pytest.fixture
def stage(browser: Browser) -> Iterator[Stage]:
    browser.emulate(width=1200)
    stage = Stage(browser)
    yield stage
    stage.end()


def test_a_roll_out_is_drawn_live_with_a_row_for_each_node(stage: Stage) -> None:
    stage.show("busy")

    rows = pull_rows(stage.browser, LONG_NAME)
    assert [(row["label"], len(row["sources"])) for row in rows] == [
        ("node-1", 1),
        ("node-2", 1),
        ("node-3 slow", 2),
        ("node-4", 3),
        ("node-5", 0),
    ]
    assert "% of 200.0 MB" in rows[0]["progress"]
    assert rows[4]["progress"] == "warm"
    assert [stage.text(id_) for id_ in ("down", "down-note")] == ["unknown", "no check has succeeded"]
    assert "single copy, on node-2" in stage.text("images")
    assert [stage.text(id_) for id_ in ("verdict", "healthy", "saved")] == ["healthy", "5 of 5", "2.1 GB"]
    assert "5 of 5 nodes done in 4.2 s" in stage.text("rollouts")
    stage.browser.run("document.querySelector('#rollouts details:not([open]) summary').click()")
    before = stage.text("rollouts")
    wait_until(
        lambda: stage.text("rollouts") != before, what="progress without a reload", timeout=WAIT_TIMEOUT
    )
    assert "done, 1.0 MB" in stage.text("rollouts"), "a finished roll-out stays expanded"
    assert stage.browser.console_messages() == []


def test_running_transfers_stay_on_the_first_screen_beside_warnings(stage: Stage) -> None:
    stage.show("warned")
    stage.wait_for("rollouts", "% of 200.0 MB")
    first_row_ends = "return document.querySelector('.pulls .row').getBoundingClientRect().bottom"

    for width, height in ((1280, 640), (390, 844)):
        stage.browser.emulate(width=width, height=height)
        stage.picture(f"warned-{width}")
        assert stage.browser.run(first_row_ends) < height
    assert "the clock check" in stage.text("problems")
    stage.browser.run("document.getElementById('expand').click()")
    assert stage.text("problems").count("the remedy") == 6


def test_the_keyboards_focus_stays_on_a_roll_out_that_makes_progress(stage: Stage) -> None:
    stage.show("busy")
    stage.wait_for("rollouts", "% of 200.0 MB")
    stage.browser.press(TAB)
    before = stage.browser.run("return document.activeElement.innerText")
    assert before.startswith(LONG_NAME)

    wait_until(lambda: before not in stage.text("rollouts"), what="progress", timeout=WAIT_TIMEOUT)

    assert stage.browser.run("return document.activeElement.innerText").startswith(LONG_NAME)
    stage.browser.press(TAB)
    stage.browser.press(ENTER)
    assert "done, 1.0 MB" in stage.text("rollouts")


CHANGE_AROUND_THE_FOCUS = """
const problem = (check, title) => ({check, title, level: "warn", summary: "seen", remedy: "r",
  link: "#" + check, about: [], nodes: ["a", "b", "c", "d", "e"]});
const rollout = (image, state) => ({image, names: [image], digest: "", age_s: 0, nodes: 1, done: 0,
  seconds: null, upstream: state.length, peers: 0,
  tree: [{name: "a", state, received: 1, total: 2, seconds: null, links: []}]});
const draw = (findings, rollouts) => showCluster({rollouts, peers: 0, upstream: 0, registries_down: {},
  registries_failing: {}, probe_age_s: null,
  health: {level: "warn", speed: {}, nodes: 5, failing: 0, unchecked: 0, findings}});
const [before, after] = %s;
draw([problem("clock", "seen"), problem("disk", "seen")], [rollout("one", before), rollout("two", before)]);
const control = document.querySelector(%r);
control.focus();
const identity = control.href ?? control.querySelector("h3")?.textContent;
draw([problem("node", "new"), problem("disk", "worse"), problem("clock", "seen")],
  [rollout("new", after), rollout("two", after), rollout("one", after)]);
return [document.activeElement === control, control.checkVisibility(),
  identity === (control.href ?? control.querySelector("h3")?.textContent)];
"""
"""Adds, changes and reorders problems and roll-outs, while transfers begin or end."""


@pytest.mark.parametrize(
    ("control", "states"),
    [
        ("#problems a[href='#disk']", ["stalled", "pulling"]),
        ("#problems li:last-child summary", ["stalled", "pulling"]),
        ("#rollouts .rollout:last-child summary", ["pulling", "stalled"]),
        ("#expand", ["pulling", "stalled"]),
    ],
)
def test_a_control_keeps_the_focus_when_the_page_changes_around_it(stage, control, states):
    stage.show("empty")

    assert stage.browser.run(CHANGE_AROUND_THE_FOCUS % (states, control)) == [True, True, True]


DRAW_ROLL_OUTS = """
const cluster = await getJson("cluster");
cluster.rollouts = %s.map(image => ({image, names: [image], digest: "sha256:" + image[0], age_s: 0, nodes: 1,
  done: 0, seconds: null, upstream: 1, peers: 0, tree: []}));
const ask = getJson;
getJson = (name, query) => name === "cluster" ? cluster : ask(name, query);
await refreshCluster();
"""
"""Makes the node's answers list roll-outs with some names. A name's first letter is its digest."""


def focused(stage: Stage) -> str:
    return stage.browser.run("return document.activeElement.innerText").splitlines()[0]


@pytest.mark.parametrize(
    ("names", "heir"),
    [
        (["new:v1", "a:v1", "b:v1", "c:v1"], "b:v1"),
        (["a:v1", "c:v1"], "c:v1"),
        (["a:v1"], "a:v1"),
        ([], "Roll-outs"),
    ],
    ids=["it gets its tag", "it leaves", "the last ones leave", "all leave"],
)
def test_the_focus_stays_among_the_roll_outs_when_the_focused_one_changes(stage, names, heir):
    stage.show("empty")
    stage.browser.run(DRAW_ROLL_OUTS % ["a:v1", "b@sha256:b", "c:v1"])
    stage.browser.press(TAB)
    stage.browser.press(TAB)
    assert focused(stage) == "b@sha256:b"

    stage.browser.run(DRAW_ROLL_OUTS % names)

    assert focused(stage) == heir


def test_a_members_latency_is_labelled(stage: Stage) -> None:
    stage.show("empty")
    draw = """return (() => {
      members = [{...members[0], rtt_ms: 1.26}];
      document.getElementById("filter").dispatchEvent(new Event("input"));
      return document.querySelector("#rows .number").textContent;
    })()"""

    assert stage.browser.run(draw) == "latency 1.3 ms"


def test_the_members_add_up_to_the_nodes_and_commands_are_code(stage: Stage) -> None:
    stage.show("empty")
    draw = """return (() => {
      members = ["alive", "alive", "dead", "left"].map((state, n) => ({...members[0], state, name: "n" + n}));
      const problem = {level: "warn", title: "t", summary: "t", remedy: "run `<b>doctor</b>`", about: []};
      const findings = [{...problem, nodes: ["n2", "10.0.0.9:21501"]}];
      showHealth({level: "warn", speed: {}, nodes: 4, failing: 2, unchecked: 0, findings});
      const shown = ["#healthy", "#members-head", "#problems code"];
      return shown.map(one => document.querySelector(one).textContent);
    })()"""

    assert stage.browser.run(draw) == [
        "2 of 4",
        "4 nodes: 2 alive, 1 dead, 1 not joined (and 1 former)",
        "<b>doctor</b>",
    ]


def test_a_long_node_name_takes_one_line(stage: Stage) -> None:
    stage.show("empty")
    draw = """
    const row = by("rollouts").appendChild(drawPull({name: "%s", state: "warm"}));
    return [row.firstChild.textContent, row.firstChild.offsetHeight];
    """
    _, line = stage.browser.run(draw % "a")

    assert stage.browser.run(draw % "ip-10-0-12-34.eu-west-1.compute.internal") == ["ip-10-0-12-34", line]
    for name in ("10.0.12.34", "node-1.another.site", "a-long-pool-" * 9):
        assert stage.browser.run(draw % name) == [name, line]


def test_problems_of_other_nodes_come_first_and_names_stay_text(stage: Stage) -> None:
    stage.show("broken")
    stage.wait_for("healthy", "3 of 6")  # On a busy machine, a member can miss the first poll.

    assert [stage.text(id_) for id_ in ("verdict", "healthy")] == ["unhealthy", "3 of 6"]
    assert "containerd bypasses the mirror on 2 of 6 nodes: node-2 and node-5" in stage.text("problems")
    assert stage.text("down-note") == "registry.example (from 2 nodes)"
    assert "stalled at 11 %" in stage.text("rollouts")
    summary, remedy, *_ = [line for line in stage.text("findings").splitlines() if line]
    assert summary.startswith("containerd does not read /etc/containerd/certs.d")
    assert remedy.startswith("set config_path")
    assert stage.text("ready") == "not ready"
    assert all(HOSTILE_NAME in stage.text(id_) for id_ in ("rows", "problems", "rollouts"))
    assert stage.text("rows").count("runs 0.0.9") == 1
    assert stage.browser.run("return document.images.length") == 0
    headings = stage.browser.run("return [...document.querySelectorAll('h2')].map(one => one.innerText)")
    assert headings[6:9] == ["Problems (2)", "Roll-outs", "Is it faster?"]


SCROLL_TO_THE_END = """
scrollTo(0, document.documentElement.scrollHeight);
const banner = by("away");
return [scrollY, banner.getBoundingClientRect().top, document.elementFromPoint(99, 20) === banner];
"""


@pytest.mark.parametrize("end", [signal.SIGKILL, signal.SIGSTOP])
def test_a_node_that_is_killed_or_frozen_is_not_shown_as_ready(stage: Stage, end: signal.Signals) -> None:
    stage.show("empty")
    assert stage.text("ready") == "ready"
    assert stage.process is not None

    stage.process.send_signal(end)

    stage.wait_for("ready", "no response")
    assert stage.text("verdict") == "no response"
    assert "has not responded since" in stage.text("away")
    stage.picture(f"gone-{end.name.lower()}")
    stage.browser.emulate(width=390, height=500)
    scrolled, top, is_on_top = stage.browser.run(SCROLL_TO_THE_END)
    assert (scrolled > 500, top, is_on_top) == (True, 0, True)
    if end is signal.SIGSTOP:
        stage.process.send_signal(signal.SIGCONT)
    else:
        stage.play("empty")
    wait_until(lambda: stage.text("ready") == "ready", what="the page to resume", timeout=WAIT_TIMEOUT)


def test_a_stream_that_opens_slowly_recovers_from_a_cut(stage: Stage) -> None:
    stage.play("empty")
    with closing(Relay(stage.port)) as relay:
        stage.browser.open(f"http://127.0.0.1:{relay.port}/")
        stage.wait_for("ready", "ready")
        relay.streams_may_open.clear()

        relay.cut()

        stage.wait_for("away", "This node responds")
        assert stage.text("ready") == "reconnecting"
        relay.stream_delay = 1.5
        relay.streams_may_open.set()
        stage.wait_for("ready", "ready")
        stage.wait_for("verdict", "healthy")


SWITCH_TABS = """
for (const value of [true, false]) {
  Object.defineProperty(document, "hidden", {value, configurable: true});
  document.dispatchEvent(new Event("visibilitychange"));
}
showSilence();
"""


def test_a_page_without_its_node_keeps_the_time_and_explains_errors(stage: Stage) -> None:
    stage.show("empty")
    stage.end()
    stage.wait_for("away", "has not responded since")
    banner = stage.text("away")

    stage.browser.run(SWITCH_TABS)
    find_holders(stage.browser, "nginx")

    assert stage.text("away") == banner
    stage.wait_for("found", "the node did not respond")


def test_the_holders_are_dated_and_follow_the_cluster(stage: Stage) -> None:
    stage.show("empty")

    find_holders(stage.browser, "nginx")

    stage.wait_for("found", "node-1")
    assert stage.text("found-at").startswith("Checked at ")
    stage.wait_for("found", "node-2")


def test_a_closed_roll_out_stays_closed_and_every_roll_out_can_be_shown(stage: Stage) -> None:
    stage.show("thousand")
    stage.wait_for("rollouts", "% of 200.0 MB")
    stage.browser.run("document.querySelector('#rollouts summary').click()")
    assert stage.text("more-rollouts") == "Show 7 more roll-outs"

    stage.browser.run("by('more-rollouts').focus()")
    stage.browser.press(ENTER)

    stage.wait_for("rollouts", "old:v12")
    assert focused(stage) == "registry.example/old:v6"
    opened = stage.browser.run(
        "return [...document.querySelectorAll('#rollouts details')].map(one => one.open)"
    )
    assert opened == [False] * 13
    assert stage.browser.run("return by('more-rollouts').hidden")


def test_a_page_over_the_viewer_limit_resumes_when_another_closes(stage: Stage) -> None:
    stage.play("empty")
    with ExitStack() as others:
        for _ in range(MAX_VIEWERS):
            others.enter_context(
                urllib.request.urlopen(f"http://127.0.0.1:{stage.port}/api/live", timeout=WAIT_TIMEOUT)
            ).read(1)
        stage.browser.open(f"http://127.0.0.1:{stage.port}/")
        stage.wait_for("away", "too many viewers")

    stage.wait_for("ready", "ready")


@pytest.mark.parametrize(
    "scene",
    [
        pytest.param("gaps", marks=pytest.mark.matrix),
        "busy",
        "broken",
        pytest.param("thousand", marks=pytest.mark.matrix),
    ],
)
def test_the_page_is_legible_at_every_width_and_colour_scheme(stage: Stage, scene: str) -> None:
    stage.show(scene)
    for width in (1200, 360):
        for is_dark in (False, True):
            stage.browser.emulate(width=width, is_dark=is_dark)
            stage.picture(f"{scene}-{'wide' if width > 600 else 'phone'}-{'dark' if is_dark else 'light'}")
            assert stage.browser.run("return document.documentElement.scrollWidth") <= width
            assert stage.browser.run(POOR_CONTRAST) == []
            assert stage.browser.run(CUT_OFF) == []


def test_every_image_without_cover_is_found_and_no_filter_changes_the_tiles(stage: Stage) -> None:
    stage.show("gaps")
    stage.wait_for("uncovered", "30")
    tiles = {
        "image-count": "40",
        "image-note": "20 in use, 2 with a single copy",
        "uncovered": "30",
        "uncovered-note": "15 of them in use",
        "down": "1 failing",
        "down-note": "registry.example failed its last check on 1 node",
    }

    def verdicts() -> list[str]:
        return stage.browser.run(
            "return [...document.querySelectorAll('#images b')].map(one => one.innerText)"
        )

    stage.browser.run("by('next').click()")
    stage.wait_for("range", "26 to 40 of 40 images")
    assert verdicts() == ["no cover"] * 5 + ["covered"] * 10
    assert stage.text("images").count("single copy, on node-2") == 2
    stage.picture("gaps-second-page")

    stage.browser.type("kind", "uncovered")
    stage.wait_for("range", "1 to 25 of 30 matching images")
    assert verdicts() == ["no cover"] * 25
    assert stage.text("images").count("Remedy: ") == 25
    stage.browser.run("by('in-use').click()")
    stage.wait_for("range", "1 to 15 of 15 matching images")
    stage.browser.type("pattern", "at risk")
    stage.wait_for("images", "No image matches the filter.")
    assert {id_: stage.text(id_) for id_ in tiles} == tiles


def test_filters_find_one_of_a_thousand_members_and_ten_thousand_images(stage: Stage) -> None:
    stage.show("thousand")
    assert "950 more" in stage.text("rows-more")

    stage.wait_for("images", "1 of 2 copies")
    assert stage.text("range") == "1 to 25 of 10,000 images"
    stage.browser.type("limit", "500")
    stage.wait_for("range", "1 to 500 of")
    stage.browser.run("for (let page = 0; page < 30; page++) by('next').click()")
    stage.wait_for("range", "9,501 to 10,000 of")

    stage.browser.type("filter", "NODE-999")
    stage.browser.type("pattern", "APP-7777")

    assert stage.text("rows").startswith("node-999")
    stage.wait_for("images", "app-7777:v1")
    stage.browser.type("filter", "no such node")
    assert stage.text("rows-more") == "No member matches the filter."
