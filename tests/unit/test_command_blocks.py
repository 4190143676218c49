"""Each command block of a Markdown file is one step that is safe to paste whole, into bash or zsh.

A step is one command, or one chain with `&&`. A failure then ends it, and no prompt can take the next line
for its answer. tests/e2e/commands/test_pasted_blocks.py runs the blocks in both shells.
"""

import re

import pytest

from lab.manual import code_blocks, command_blocks

HERE_DOCUMENT = re.compile(r"<<'(\w+)'([^\n]*)\n.*?^\1$", re.DOTALL | re.MULTILINE)
GROUP = re.compile(r"\([^()]*\)|\{[^{}]*\}|\bfor .*?\bdone\b", re.DOTALL)

UNQUOTED_FAULTS = {
    "a comment, which zsh passes on as arguments": r"(^|\s)#",
    "a pattern, at which zsh stops if no file matches": r"\?|\[\S|\*(?!\.tar\b)",
    "a word with a leading =, which zsh looks up as a command": r"\s=\S",
    "an unquoted variable, which only bash splits": r"\$[\w{]",
    "a function whose name could be an alias": r"\b[a-z]+ ?\(\)",
    "a variable that zsh reserves": r"(^|\s)(path|status|argv|options|commands)=",
    "a placeholder that the shell takes for a redirection": r"<[\w-]+>",
    "a here-document that the shell expands": r"<<",
    "a command that can end the reader's shell": r"(^|[;&|])\s*(exit|exec|set -\w*[eu])\b",
    "a reload of every sysctl file": r"sysctl .*--system",
    "an option that macOS lacks": r"sed -i|grep -\w*P|base64 -w|date -d|stat -c|openssl req .*-CA",
    "a command and the command that undoes it": r"(?s)gossip pause.*gossip resume|outage start.*outage stop",
    "two steps of a key change": r"(?s)(set_keys |keyring (add|use)).*(set_keys |keyring (use|remove))",
}
EXPANDED_FAULTS = {
    "history expansion": r"![^\s=]",
    "a variable to which zsh applies a modifier or an index": r"\$\w+(:[a-zA-Z]|\[)",
}
"""These also apply between double quotes."""


def without_quoted(text, quotes):
    """Replace each escaped character, and each character between these kinds of quote, by an underscore."""
    result, opened = [], [""]
    for symbol in re.findall(r"\\.|\$\(|.", text, re.DOTALL):
        inside = opened[-1]
        if (inside, symbol) in {("'", "'"), ('"', '"'), ("$(", ")")}:
            opened.pop()
        elif inside != "'" and (symbol in {'"', "$("} or (symbol == "'" and inside != '"')):
            opened.append(symbol)
        is_hidden = symbol.startswith("\\") or (inside in quotes and opened[-1] == inside)
        result.append("_" if is_hidden else symbol)
    return "".join(result)


def count_steps(unquoted):
    while GROUP.search(unquoted):
        unquoted = GROUP.sub("_", unquoted)
    return len(re.split(r"[;\n]", re.sub(r"(&&|\|)\n", " ", unquoted).strip()))


def faults(block):
    text = HERE_DOCUMENT.sub(r"\2", block)
    unquoted = without_quoted(text, {"'", '"'})
    expanded = without_quoted(text, {"'"})
    found = [fault for fault, pattern in UNQUOTED_FAULTS.items() if re.search(pattern, unquoted)]
    found += [fault for fault, pattern in EXPANDED_FAULTS.items() if re.search(pattern, expanded)]
    if count_steps(unquoted) > 1:
        found.append("several steps: join them with &&, or give each a block")
    return found


def test_each_block_is_one_step_that_is_safe_to_paste():
    blocks = command_blocks()

    assert [f"{block.place}: {fault}" for block in blocks for fault in faults(block.text)] == []
    assert len(blocks) > 50


def test_commands_are_in_sh_blocks_apart_from_their_output():
    """A shell would run pasted output too, and `==> FILE` empties that file."""
    other_shells = {"", "bash", "console", "shell", "zsh"}

    assert [block.place for block in code_blocks() if block.language in other_shells] == []


@pytest.mark.parametrize(
    ("block", "fault"),
    [
        ('set_keys "$new"    # 3. Stop.', "a comment"),
        ("helm install --set secrets[0].name=a", "a pattern"),
        ('echo "$(curl http://host/?a)"', "a pattern"),
        ("echo =login", "a leading ="),
        ("cosign verify $signer", "unquoted variable"),
        ('k() { kubectl "$@"; }', "alias"),
        ("path=/etc && ls", "reserves"),
        ("kubectl drain <node> --force", "placeholder"),
        ("cat <<END\na\nEND", "here-document"),
        ("cd /etc || exit", "end the reader's shell"),
        ("sysctl --system", "every sysctl file"),
        ("sed -i s/a/b/ file", "macOS"),
        ("spegel-gossip pause &&\n  spegel-gossip resume", "undoes"),
        ('set_keys "$old" "$new" && set_keys "$new"', "key change"),
        ('echo "it\'s !done"', "history"),
        ('crictl pull "$image:latest"', "modifier"),
        ("cd /etc\nrm file", "several steps"),
        ("sh <<'END'\nls\nEND\nls", "several steps"),
    ],
)
def test_a_fault_is_found(block, fault):
    assert fault in str(faults(block))
