# The unit, property and integration tests, without the linters.
#
#   scripts/test fast [PYTEST OPTIONS]     -m "" adds the cases marked `slow` or `matrix`
ensure_venv
exec "$venv/bin/pytest" -q -rfEs -n 3 -m "not slow and not matrix" tests/unit tests/property tests/integration "$@"
