# Checks style, types and import rules as CI does: ruff, mypy, import-linter.
ensure_venv
say "ruff"
"$venv/bin/ruff" check .
"$venv/bin/ruff" format --check .
# Neither ruff nor import-linter can forbid modules by a prefix of their names.
if grep -rnE --include='*.py' '^ *(from [a-z0-9_.]+ import|from|import) ([a-z0-9_., ]*[. ])?test_' tests benchmarks; then
    fail "the lines above import from a test module. Move what they need into a helper or a conftest.py."
fi
say "mypy"
"$venv/bin/mypy"
say "import-linter"
"$venv/bin/lint-imports" --no-cache
