# The demo and the usual tests on another version of Python.
#
# Runs scripts/demo and scripts/test as a new user would, in a fresh copy without .git, on conda-forge's Python.
# That build lacks optional features that Debian's has. Needs micromamba.
#   scripts/test python VERSION [ARGUMENTS OF scripts/test]
[ $# -gt 0 ] || fail "give a version of Python: $(supported_pythons | xargs)"
version=$1
shift
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 130' INT TERM HUP
say "installing Python $version into a temporary directory"
conda_install "$work/env" "python=$version"
export PYTHON="$work/env/bin/python"
# The checkout itself cannot be used, because an install regenerates the containerd stubs for its own Python.
"$PYTHON" - "$work/source" <<'PYTHON'
import pathlib, shutil, sys
ignored = [line.rstrip("/") for line in pathlib.Path(".gitignore").read_text().splitlines()]
shutil.copytree(".", sys.argv[1], symlinks=True, ignore=shutil.ignore_patterns(".git", *ignored))
PYTHON
sh "$work/source/scripts/demo"
sh "$work/source/scripts/test" "$@"
