"""A vulnerability scanner sees the image's operating system and all of its packages."""

import json
import subprocess
from pathlib import Path

import pytest

from lab.absent import not_run
from lab.built import image_archive

pytestmark = pytest.mark.matrix

TRIVY = Path(__file__).resolve().parents[2] / ".tools" / "trivy" / "bin" / "trivy"


def test_trivy_lists_the_packages_of_the_sbom(tmp_path):
    if not TRIVY.exists():
        not_run("Trivy is not here: scripts/make trivy")
    (tmp_path / "layout").mkdir()
    subprocess.check_call(["tar", "-xf", image_archive(), "-C", tmp_path / "layout"])
    # Listing packages needs no vulnerability database, so the scanner gets no network.
    scan = ["image", "--format=cyclonedx", f"--input={tmp_path}/layout", f"--cache-dir={tmp_path}/cache"]

    found = json.loads(subprocess.check_output(["unshare", "--net", TRIVY, *scan]))["components"]

    (system,) = (one for one in found if one["type"] == "operating-system")
    assert (system["name"], system["version"].partition(".")[0]) == ("debian", "12")
    shipped = json.loads(image_archive().with_suffix(".cdx.json").read_text())["components"]
    assert {"libc6", "openssl", "python", "trio"} <= {one["name"] for one in shipped}
    assert {(one["name"], one["version"]) for one in shipped} <= {
        (one["name"], one.get("version")) for one in found
    }
