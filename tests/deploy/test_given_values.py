"""The installer uses each value that it is given, or refuses it by name."""

import click
import pytest

from installer import CHART
from installer.image_values import image_options, pull_repository
from installer.values import check_namespace_values, parse_given_values
from kubelab.programs import program

PUSH, PULL = "localhost:5000/spegel-gossip", "k3d-registry:5000/spegel-gossip"


@pytest.fixture(autouse=True)
def _helm_in_path(helm, monkeypatch):
    monkeypatch.setenv("PATH", str(program("helm").parent), prepend=":")


def install(*options, pushed_to=PUSH, installed=None):
    """Return the release's values after a run with these options."""
    given = parse_given_values(options)
    check_namespace_values(given, "images")
    repository = pull_repository(pushed_to, given=given, installed=installed or {})
    return parse_given_values(
        [*options, *image_options(pushed_to=pushed_to, repository=repository, tag="new")]
    )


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


def test_the_saved_values_of_the_running_release_still_upgrade_it(capsys):
    installed = {"image": {"repository": "old.test/app", "tag": "old"}}

    values = install("--set=image.repository=old.test/app,image.tag=old", installed=installed)

    assert values["image"] == {"repository": PUSH, "tag": "new", "digest": ""}
    assert "image.tag" in capsys.readouterr().out


@pytest.mark.parametrize(
    "value",
    [
        "image.tag=v1",
        f"image.digest=sha256:{'0' * 64}",
        f"image.repository={PULL}:v1",
        "namespaceOverride=other",
    ],
)
def test_a_value_that_cannot_be_used_is_refused_by_name(value):
    with pytest.raises(click.UsageError, match=value.partition("=")[0]):
        install(f"--set={value}")
