"""The image and the links that the chart names, in a clone and after the release workflow's first step."""

import json
import shutil
import subprocess
import sys

import pytest

from installer import CHART, ROOT
from spegel_gossip.version import __version__

DEFAULT_IMAGE = json.loads((CHART / "sections.json").read_text())["image"]["repository"]
REPOSITORY, IMAGE = "https://git.example.com/Shop/mirror", "registry.example.com/shop/spegel-gossip"


@pytest.fixture
def chart_text(helm, tmp_path):
    """Return a function that renders the objects and the notes, after a release if an image is given."""

    def chart_text(released_image, values="zone="):
        chart = shutil.copytree(CHART, tmp_path / "deploy/chart")
        if released_image:
            argv = [sys.executable, ROOT / "scripts/lib/set_addresses.py", REPOSITORY, released_image, "v9"]
            subprocess.run(argv, cwd=tmp_path, check=True)
        # Helm prints the notes only if it has a cluster.
        notes = 'notes: |{{ include "spegel-gossip/templates/NOTES.txt" . | nindent 2 }}'
        (chart / "templates/notes.yaml").write_text(notes)
        done = helm("template", str(chart), f"--set=cluster.key.existingSecret=key,{values}")
        assert done.returncode == 0, done.stderr
        return done.stdout

    return chart_text


def test_a_clones_notes_install_the_plugin_from_the_clone(chart_text):
    text = chart_text(None)

    assert "pipx install ./plugin\n" in text
    assert "github.com" not in text


@pytest.mark.parametrize("values", ["zone=", "image=null"])
def test_a_released_chart_names_only_its_own_image_and_repository(chart_text, values):
    text = chart_text(IMAGE, f"{values},prometheusRule.enabled=true")

    assert f"{IMAGE}:{__version__}" in text
    assert f"{REPOSITORY}/blob/v9/docs/operations.md#node" in text
    assert f"pipx install {REPOSITORY}/releases/download/v9/kubectl_spegel_gossip-{__version__}-" in text
    assert DEFAULT_IMAGE not in text
    assert "github.com" not in text


@pytest.mark.parametrize(
    ("released_image", "values", "warns"),
    [
        (None, "zone=", True),
        (None, "image.tag=mine,image.pullPolicy=Always", True),
        (None, "image.pullPolicy=Never", False),
        (None, f"image.repository={IMAGE}", False),
        (IMAGE, "zone=", False),
        (IMAGE, f"image.repository={DEFAULT_IMAGE}", True),
        (DEFAULT_IMAGE, "zone=", False),
    ],
)
def test_the_notes_warn_if_nodes_would_pull_an_unpublished_name(chart_text, released_image, values, warns):
    assert ("has published no image" in chart_text(released_image, values)) == warns
