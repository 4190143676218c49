# The demo and the usual tests with the newest release of every package, instead of the locked one.
#
# Shows what `pip install` gives a user today, and what the next `scripts/make locks` would break.
# Runs as a new user would, in a fresh copy without .git.
#   scripts/test newest-packages [ARGUMENTS OF scripts/test]
export PACKAGE_VERSIONS=newest
need_python
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 130' INT TERM HUP
"$python" - "$work/source" <<'PYTHON'
import pathlib, shutil, sys
ignored = [line.rstrip("/") for line in pathlib.Path(".gitignore").read_text().splitlines()]
shutil.copytree(".", sys.argv[1], symlinks=True, ignore=shutil.ignore_patterns(".git", *ignored))
PYTHON
sh "$work/source/scripts/demo"
sh "$work/source/scripts/test" "$@"
