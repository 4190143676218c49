"""The addresses in the chart and the manual, before and after `scripts/make release`.

These tests also pass in a repository that has published a release. tests/kube installs such a release.
"""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from installer import CHART, ROOT
from lab.checkout import Checkout
from spegel_gossip.version import __version__

METADATA = yaml.safe_load((CHART / "Chart.yaml").read_text())
DEFAULT_IMAGE = yaml.safe_load((CHART / "values.yaml").read_text())["image"]["repository"]
WORKFLOW = yaml.safe_load((ROOT / ".github/workflows/release.yml").read_text())
REGISTRY = WORKFLOW["jobs"]["release"]["env"]["REGISTRY"]
URL, IMAGE = "https://github.com/Lab-Account-7/Mirror.v2", f"{REGISTRY}/lab-account-7/spegel-gossip"
LONGEST_URL = f"https://github.com/{'A' * 39}/{'b' * 100}"
UNPUBLISHED = re.compile(r"not published|published yet|no image yet|until a release is published")


@pytest.fixture
def checkout(tmp_path):
    return Checkout(tmp_path / "checkout")


@pytest.fixture(scope="module")
def prepared(tmp_path_factory):
    checkout = Checkout(tmp_path_factory.mktemp("prepared") / "checkout")
    checkout.prepare(URL)
    return checkout


@pytest.fixture
def parse_repository(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "scripts/lib")
    from release.addresses import parse_repository

    return parse_repository


def pages(root):
    paths = [*root.glob("*.md"), *(one for name in ("docs", "deploy") for one in (root / name).rglob("*.md"))]
    return {str(one.relative_to(root)): one.read_text() for one in paths if one.name != "CHANGELOG.md"}


def assert_refused(checkout, *arguments, saying):
    before = checkout.files()

    done = checkout.make_release(*arguments)

    assert (done.returncode, done.stdout) == (2, "")
    assert saying in done.stderr
    assert checkout.files() == before


def test_the_pages_name_the_charts_addresses_only_if_a_release_is_published():
    text = "".join(pages(ROOT).values())
    is_published = bool(METADATA["annotations"]["spegel-gossip/downloads"])

    assert (METADATA["home"] in text, DEFAULT_IMAGE in text) == (is_published, is_published)
    assert bool(UNPUBLISHED.search(text)) != is_published


def test_no_former_address_stays_and_nothing_is_called_unpublished(prepared):
    former = [METADATA["home"].encode(), DEFAULT_IMAGE.encode()]
    files = {name: content for name, content in prepared.files().items() if not name.startswith("tests/")}
    texts = pages(prepared.path) | {"values": prepared.read("deploy/chart/values.yaml")}

    # The chart's notes keep warning of the name under which no image is published.
    del files["deploy/chart/Chart.yaml"]
    assert [name for name, content in files.items() if any(one in content for one in former)] == []
    assert [name for name, text in texts.items() if UNPUBLISHED.search(text)] == []
    assert [name for name, text in texts.items() if re.search("@[A-Z]+@", text)] == []
    assert f"\n## {__version__}\n" in prepared.read("CHANGELOG.md")


@pytest.mark.parametrize("page", ["README.md", "docs/installation.md"])
def test_the_first_command_installs_the_release(prepared, page):
    first = prepared.read(page).split("```")[1]

    assert first.startswith(f"sh\nhelm install spegel-gossip oci://{REGISTRY}/lab-account-7/charts/")
    assert f"pipx install --python python3 {URL}/releases/download/v{__version__}/" in first


def test_every_passage_is_in_a_page_and_every_platform_has_a_link(prepared):
    marker = re.compile(r"<!-- release:(\S+) -->")
    used = marker.findall("".join(pages(prepared.path).values()) + prepared.read("plugin/README.md"))
    linked = re.findall(r"/values-(\S+) \|", prepared.read("docs/platforms.md"))

    assert sorted(used) == sorted(marker.findall(prepared.read("scripts/lib/release/passages.md")))
    assert sorted(linked) == sorted(one.name for one in ROOT.glob("deploy/platforms/*"))


@pytest.mark.parametrize("page", ["deploy/chart/README.md", "plugin/README.md"])
def test_a_packaged_readme_links_to_the_releases_own_files(prepared, page):
    links = re.findall(r"\]\(([^)]+)\)", prepared.read(page))

    paths = [link.removeprefix(f"{URL}/blob/v{__version__}/") for link in links]
    assert links
    assert [one for one in paths if one in links or not (prepared.path / one).is_file()] == []


@pytest.mark.parametrize("url", ["https://github.com/A/b", LONGEST_URL], ids=["short", "long"])
def test_the_repositorys_own_checks_pass_afterwards(checkout, tmp_path, url):
    checkout.prepare(url)
    (checkout.path / ".tools").symlink_to(ROOT / ".tools")
    ruff = Path(sys.executable).with_name("ruff")
    documents = ("tests/unit/test_documents.py", "tests/unit/test_command_blocks.py")

    for argv in (
        (ruff, "check", "--no-cache", "spegel_gossip", "plugin", "deploy"),
        (ruff, "format", "--no-cache", "--check", "spegel_gossip", "plugin", "deploy"),
        (sys.executable, "-m", "pytest", "-q", *documents),
        ("sh", "scripts/make", "manifests", tmp_path / "manifests"),
        ("diff", "-r", "deploy/manifests", tmp_path / "manifests"),
    ):
        subprocess.run(argv, cwd=checkout.path, check=True)


def test_a_second_run_changes_nothing_and_a_fork_keeps_no_trace(checkout, prepared):
    checkout.prepare(f"{URL}-old")
    checkout.prepare("git@github.com:other/fork.git")

    for _ in range(2):
        checkout.prepare(URL)
        assert checkout.files() == prepared.files()


def test_a_new_version_replaces_the_former_one(checkout):
    checkout.prepare(URL)
    checkout.edit("spegel_gossip/version.py", re.escape(__version__), "99.0.0")
    assert_refused(checkout, URL, saying="Set version and appVersion")
    checkout.edit("deploy/chart/Chart.yaml", r"^(version|appVersion): .*", r"\1: 99.0.0")
    assert_refused(checkout, URL, saying="scripts/make manifests")
    checkout.edit("deploy/manifests/spegel-gossip.yaml", re.escape(__version__), "99.0.0")
    assert_refused(checkout, URL, saying="no changes under `## 99.0.0`")
    checkout.edit("CHANGELOG.md", rf"^(?=## {__version__}$)", "## 99.0.0 (unreleased)\n\n")
    assert_refused(checkout, URL, saying="no changes under `## 99.0.0`")
    checkout.edit("CHANGELOG.md", r"\(unreleased\)$", "(unreleased)\n\n- News.")

    checkout.prepare(URL)

    former = re.compile(rf"(/v|--version |gossip[:-]|tag: |Revision: ){re.escape(__version__)}")
    texts = pages(checkout.path) | {
        one.name: one.read_text() for one in checkout.path.glob("deploy/gitops/*")
    }
    assert [name for name, text in texts.items() if former.search(text)] == []
    assert checkout.make_release(URL, "--check").stdout == "- News.\n"


PASSAGES = "scripts/lib/release/passages.md"
EDIT = ("These commands are for kubeadm", "These commands suit kubeadm")


def test_an_edit_that_only_the_page_has_stops_the_next_release(checkout):
    checkout.prepare(URL)

    checkout.edit("README.md", *EDIT)

    assert_refused(checkout, URL, saying=PASSAGES)
    assert_refused(checkout, URL, "--check", saying="'quick-start' was edited in README.md")


@pytest.mark.parametrize("edited", [[PASSAGES], [PASSAGES, "README.md"]], ids=["source", "source and page"])
def test_an_edit_to_a_passages_source_reaches_the_next_release(checkout, edited):
    checkout.prepare("https://github.com/other/fork")
    for name in edited:
        checkout.edit(name, *EDIT)

    checkout.prepare(URL)

    assert EDIT[1] in checkout.read("README.md")


def test_an_edit_to_the_images_description_stays(checkout):
    checkout.prepare("https://github.com/other/fork")
    described = ("deploy/chart/values.yaml", "docs/reference/chart-values.md")
    for name in described:
        checkout.edit(name, "The repository of the mirror's image", "Where the image is")

    checkout.prepare(URL)

    for text in map(checkout.read, described):
        assert "Where the image is" in text
        assert IMAGE in text


def test_the_publisher_enables_the_button_of_the_security_policy():
    steps = (ROOT / "CONTRIBUTING.md").read_text().partition("## Releasing")[2]

    assert "**Report a vulnerability**" in (ROOT / "SECURITY.md").read_text()
    assert "**Private vulnerability reporting**" in steps


def test_the_check_stops_a_release_that_is_not_prepared(checkout):
    assert_refused(checkout, URL, "--check", saying=f"still calls {__version__} unreleased")
    checkout.prepare("https://github.com/other/fork")
    assert_refused(checkout, URL, "--check", saying=f"Run `scripts/make release {URL}`")


def test_the_releases_text_is_its_part_of_the_changelog(prepared):
    text = prepared.make_release(URL.lower(), "--check").stdout

    assert f"[a page]({URL.lower()}/blob/v{__version__}/docs/tasks/upgrade.md#rolling-back)" in text
    assert not re.search(r"^#{1,2} |\]\((?!https://)", text, re.MULTILINE)


@pytest.mark.parametrize(
    "text",
    [
        "https://github.com/Shop/My.mirror",
        "https://github.com/Shop/My.mirror/",
        "https://github.com/Shop/My.mirror.git/",
        " HTTP://WWW.GitHub.com/Shop/My.mirror.GIT\n",
        "https://user:token@github.com/Shop/My.mirror.git",
        "github.com/Shop/My.mirror",
        "git@github.com:Shop/My.mirror.git",
        "git@github.com:/Shop/My.mirror",
        "ssh://git@github.com/Shop/My.mirror.git",
        "ssh://git@ssh.github.com:443/Shop/My.mirror.git",
    ],
)
def test_each_spelling_names_the_same_repository(parse_repository, text):
    assert parse_repository(text).url == "https://github.com/Shop/My.mirror"


@pytest.mark.parametrize(
    "text",
    [
        "",
        "Shop/mirror",
        "/home/shop/mirror",
        "https://github.com/Shop",
        "https://github.com/Shop/.git",
        "https://github.com/Shop/..",
        "https://github.com/Shop/mirror/tree/main",
        "https://github.com/Shop/mirror?tab=readme",
        "https://github.com/Shop/my mirror",
        "https://github.com/Shop/mir\nror",
        "https://github.com/Shop/$(id)",
        "https://github.com/Shöp/mirror",
        "https://github.com/-shop/mirror",
        "https://github.com:port/Shop/mirror",
        "ftp://github.com/Shop/mirror",
    ],
)
def test_other_text_is_no_repository(parse_repository, text):
    with pytest.raises(Exception, match="not the URL of a repository"):
        parse_repository(text)


def test_a_refusal_changes_nothing(checkout):
    assert_refused(checkout, "https://github.com/Shop", saying="ACCOUNT/REPOSITORY")
    assert_refused(checkout, "https://git.example.com/Shop/mirror", saying="runs on https://github.com")
    assert_refused(checkout, URL, "--registry", "https://registry.example.com", saying="without a scheme")
    checkout.edit("docs/reference/chart-values.md", r"^`image\.repository`", "")
    assert_refused(checkout, URL, saying="docs/reference/chart-values.md")


def test_a_file_that_cannot_be_written_leaves_all_others_as_they_were(checkout):
    (checkout.path / ".CHANGELOG.md.new").mkdir()
    before = checkout.files()

    done = checkout.make_release(URL)

    assert (done.returncode, "Traceback" in done.stderr) == (1, False)
    assert checkout.files() == before


@pytest.fixture
def chart_text(helm, tmp_path):
    """Return a function that renders a chart's objects and notes, after edits of its Chart.yaml."""

    def chart_text(chart, values, **metadata):
        copy = shutil.copytree(chart, tmp_path / "chart")
        description = yaml.safe_load((copy / "Chart.yaml").read_text())
        (copy / "Chart.yaml").write_text(yaml.safe_dump(description | metadata))
        # Helm prints the notes only if it has a cluster.
        notes = 'notes: |{{ include "spegel-gossip/templates/NOTES.txt" . | nindent 2 }}'
        (copy / "templates/notes.yaml").write_text(notes)
        done = helm("template", str(copy), f"--set=cluster.key.existingSecret=key,{values}")
        assert done.returncode == 0, done.stderr
        return done.stdout

    return chart_text


def test_an_unpublished_charts_notes_install_the_plugin_from_the_clone(chart_text):
    text = chart_text(CHART, "zone=", annotations={})

    assert "pipx install --python python3 ./plugin\n" in text
    assert "github.com" not in text


def test_so_do_the_notes_of_the_version_after_a_release(chart_text, prepared):
    assert "pipx install --python python3 ./plugin\n" in chart_text(
        prepared.path / "deploy/chart", "zone=", appVersion="99.0.0"
    )


@pytest.mark.parametrize("values", ["zone=", "image=null"])
def test_a_released_chart_names_only_its_own_image_and_repository(chart_text, prepared, values):
    text = chart_text(prepared.path / "deploy/chart", f"{values},prometheusRule.enabled=true")

    assert f"{IMAGE}:{__version__}" in text
    assert f"{URL}/blob/v{__version__}/docs/operations.md#node" in text
    wheel = f"{URL}/releases/download/v{__version__}/kubectl_spegel_gossip-{__version__}-"
    assert f"pipx install --python python3 {wheel}" in text
    assert "has published no image" not in text


@pytest.mark.parametrize(
    ("values", "warns"),
    [
        ("zone=", True),
        ("image.tag=mine,image.pullPolicy=Always", True),
        ("image.pullPolicy=Never", False),
        (f"image.repository={IMAGE}", False),
    ],
)
def test_the_notes_warn_if_nodes_would_pull_an_unpublished_name(chart_text, values, warns):
    assert ("has published no image" in chart_text(CHART, values, annotations={})) == warns


@pytest.mark.parametrize("is_registered", [False, True])
def test_a_released_chart_warns_of_the_placeholder_unless_it_is_the_releases_image(
    chart_text, checkout, is_registered
):
    placeholder = f"{REGISTRY}/nobody/spegel-gossip"
    checkout.edit("deploy/chart/Chart.yaml", r"(downloads:) .*", r'\1 ""')
    checkout.edit("deploy/chart/values.yaml", re.escape(DEFAULT_IMAGE), placeholder)
    checkout.prepare("https://github.com/Nobody/mirror" if is_registered else URL)

    text = chart_text(checkout.path / "deploy/chart", f"image.repository={placeholder}")

    assert ("has published no image" in text) != is_registered
