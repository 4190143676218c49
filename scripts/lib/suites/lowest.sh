# The fast tests with the lowest allowed version of each dependency.
#
# Runs the unit and shell tests with every runtime dependency at the lower bound that pyproject.toml declares.
#   scripts/test lowest [PYTEST ARGUMENTS]
lowest=$(mktemp -d)
trap 'rm -rf "$lowest"' EXIT
trap 'exit 130' INT TERM
"${PYTHON:-python3}" -m venv "$lowest"
"$lowest/bin/python" - >"$lowest/pins.txt" <<'PYTHON'
import pathlib, tomllib
for requirement in tomllib.loads(pathlib.Path("pyproject.toml").read_text())["project"]["dependencies"]:
    print(requirement.replace(">=", "==", 1))
PYTHON
say "installing $(xargs <"$lowest/pins.txt")"
# Not the dev extra: its linters require newer versions of some runtime dependencies.
retry "$lowest/bin/pip" install --quiet --disable-pip-version-check -r "$lowest/pins.txt" -e . \
    greenlet h11 hypothesis packageurl-python pytest pytest-timeout pytest-trio pytest-xdist python-debian PyYAML ||
    fail "pip could not install the lowest versions together. If they conflict, raise a bound in pyproject.toml."
[ $# -gt 0 ] || set -- -n 3 -m "not slow" tests/unit tests/integration
"$lowest/bin/pytest" -q "$@"
