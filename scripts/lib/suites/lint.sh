# Checks style, types and import rules as CI does: ruff, mypy, import-linter.
ensure_venv
say "ruff"
"$venv/bin/ruff" check .
"$venv/bin/ruff" format --check .
say "mypy"
"$venv/bin/mypy"
say "import-linter"
"$venv/bin/lint-imports" --no-cache
