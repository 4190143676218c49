"""The installer uses each value that it is given, or warns that it ignores the value."""

import json

import pytest
import yaml

from deploy.rendered import named
from installer import CHART
from installer.image_values import image_options, pull_repository
from installer.trial import confinement
from installer.values import namespace_options, parse_given_values, value_options, without_empty_sections
from kubelab.programs import program

PUSH, PULL = "localhost:5000/spegel-gossip", "k3d-registry:5000/spegel-gossip"


@pytest.fixture(autouse=True)
def _helm_in_path(helm, monkeypatch):
    monkeypatch.setenv("PATH", str(program("helm").parent), prepend=":")


def install(*options, pushed_to=PUSH, installed=None):
    """Return the release's values after a run with these options."""
    given = parse_given_values(options)
    flags = parse_given_values([one for one in options if one.startswith("--set")])
    repository = pull_repository(pushed_to, given=given, flags=flags, installed=installed or {})
    own = namespace_options("images", given=given, installed=installed or {})
    own += image_options(pushed_to=pushed_to, repository=repository, tag="new")
    return parse_given_values([*options, *own])


@pytest.fixture
def save(tmp_path):
    """Return a function that saves values as `helm get values` prints them, and gives their option."""

    def write(values):
        (tmp_path / "saved.yaml").write_text(f"USER-SUPPLIED VALUES:\n{yaml.safe_dump(values)}")
        return f"--values={without_empty_sections(tmp_path / 'saved.yaml', tmp_path / 'copy.yaml')}"

    return write


@pytest.mark.parametrize(
    ("option", "repository"),
    [
        ("--set=namespaceOverride=images", PUSH),
        (f"--values={CHART}/values.yaml", PUSH),
        (f"--set=zone=a,image.repository={PULL}", PULL),
        (f'--set-json=image={{"repository": "{PULL}"}}', PULL),
    ],
    ids=["no name", "a copy of the defaults", "--set", "--set-json"],
)
def test_nodes_pull_the_pushed_image_under_the_given_name(option, repository):
    assert install(option)["image"].items() >= {"repository": repository, "tag": "new", "digest": ""}.items()


def test_an_upgrade_keeps_the_name_for_pulls_until_it_pushes_elsewhere():
    installed = install(f"--set=image.repository={PULL}")

    assert install(installed=installed)["image"]["repository"] == PULL
    assert install("--set=image.repository=null", installed=installed)["image"]["repository"] == PUSH
    assert install(installed=installed, pushed_to="new.test/app")["image"]["repository"] == "new.test/app"


def test_a_repository_that_helm_has_set_since_is_not_kept():
    installed = install() | {"image": {"repository": "other.test/app"}}

    assert install(installed=installed)["image"]["repository"] == PUSH


@pytest.mark.parametrize("running", ["old", "later", None], ids=["upgrade", "second upgrade", "new cluster"])
def test_saved_values_install_the_new_image(save, capsys, running):
    installed = {"image": {"repository": "old.test/app", "tag": running}} if running else None

    values = install(save({"image": {"repository": "old.test/app", "tag": "old"}}), installed=installed)

    assert values.keys() == {"image", "daemonsetAnnotations"}
    assert values["image"] == {"repository": PUSH, "tag": "new", "digest": ""}
    assert "image.tag is ignored" in capsys.readouterr().err


def test_saved_values_keep_the_name_for_pulls_unless_the_user_changes_it(save):
    saved = install(f"--set=image.repository={PULL}")
    other = "other.test/app"
    edited = saved | {"image": saved["image"] | {"repository": other}}

    assert install(save(saved))["image"]["repository"] == PULL
    assert install(save(saved), pushed_to=other)["image"]["repository"] == other
    assert install(save(saved), f"--set=image.repository={other}")["image"]["repository"] == other
    assert install(save(edited), installed=saved)["image"]["repository"] == other


@pytest.mark.parametrize(
    "value",
    [
        "image.tag=v1",
        f"image.digest=sha256:{'0' * 64}",
        f"image.repository={PULL}:v1",
        "image.repository=team/spegel-gossip",
        "namespaceOverride=other",
    ],
)
def test_a_value_that_cannot_be_used_is_ignored_by_name(capsys, value):
    values = install(f"--set={value}")

    assert values["image"] == {"repository": PUSH, "tag": "new", "digest": ""}
    assert not values.get("namespaceOverride")
    assert f"{value.partition('=')[0]} is ignored" in capsys.readouterr().err


def test_a_value_may_have_characters_that_yaml_must_escape():
    text = "a\x7f\x85\x9bb"

    assert parse_given_values([f"--set-json=note={json.dumps(text)}"]) == {"note": text}


@pytest.mark.parametrize(
    ("text", "flags"),
    [
        ("daemonsetAnnotations:\nnodeSelector:\npodLabels:\ncleanup:\n  nodeSelector:\n", []),
        ("daemonsetAnnotations: {a: b}", ["--set=image=null,daemonsetAnnotations=Null,zone=,cleanup=null"]),
        ("nodeSelector: {a: b}", ["--set-json=nodeSelector=null", "--set=cleanup.nodeSelector=null"]),
    ],
    ids=["file", "--set", "--set-json"],
)
def test_an_empty_section_has_its_default_and_takes_later_values(render, tmp_path, text, flags):
    (tmp_path / "values.yaml").write_text(text)
    node = {"metadata": {"labels": {"kubernetes.io/hostname": "n1"}}}
    own = image_options(pushed_to=PUSH, repository=PUSH, tag="new")
    own += confinement(node, named(render(), "DaemonSet")["spec"]["template"], is_only_node=False)
    label = "--set=podLabels.team=shop"

    assert render(*value_options([tmp_path / "values.yaml"], [*flags, label]), *own) == render(label, *own)
