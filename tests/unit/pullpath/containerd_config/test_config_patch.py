import pytest

from spegel_gossip.pullpath.containerd_config.patch import Edit, render_diff

EDIT = Edit('plugins."a.b".registry', "config_path", "/certs")


@pytest.mark.parametrize(
    ("text", "hunk"),
    [
        (
            "[plugins.'a.b'.registry]\n    config_path = ''\n    password = 'secret'\n",
            "@@ -2 +2 @@\n-    config_path = ''\n+    config_path = \"/certs\"\n",
        ),
        (
            '[plugins."a.b".registry] # note\n[transfer]\nconfig_path = ""\n',
            '@@ -1,0 +2 @@\n+  config_path = "/certs"\n',
        ),
        ("version = 2\n", '@@ -1,0 +2,2 @@\n+[plugins."a.b".registry]\n+  config_path = "/certs"\n'),
        ("", '@@ -0,0 +1,3 @@\n+version = 3\n+[plugins."a.b".registry]\n+  config_path = "/certs"\n'),
    ],
)
def test_the_diff_shows_only_the_lines_to_change(text, hunk):
    assert (
        render_diff("/c.toml", text, [EDIT], preamble="version = 3\n") == f"--- /c.toml\n+++ /c.toml\n{hunk}"
    )


def test_no_diff_is_offered_that_would_break_the_file():
    assert render_diff("/c.toml", '[plugins."a.b"]\nregistry = {config_path = ""}\n', [EDIT]) == ""
