"""Every values snippet in the manual renders, and the mirror accepts the settings that result."""

import re

import pytest
import yaml

from deploy.rendered import ROOT, SCHEMA, check_rendered
from deploy.variants import HAS_POLICIES

SNIPPETS = {
    f"{page.parent.name}-{page.stem}-{number}": snippet
    for page in sorted((ROOT / "docs").rglob("*.md"))
    for number, snippet in enumerate(
        re.findall(r"^```yaml\n(.*?)^```", page.read_text(), re.DOTALL | re.MULTILINE)
    )
    if any(str(key) in SCHEMA["properties"] for document in yaml.safe_load_all(snippet) for key in document)
}


@pytest.mark.parametrize("name", SNIPPETS)
def test_a_snippet_is_accepted_without_a_warning(render, tmp_path, capsys, name):
    (tmp_path / "values.yaml").write_text(SNIPPETS[name])

    check_rendered(render, HAS_POLICIES, f"--values={tmp_path / 'values.yaml'}")

    assert capsys.readouterr().err == ""
