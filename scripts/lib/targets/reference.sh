# The tables of the reference page.
#
# Rewrites the generated tables of docs/reference from the code. A unit test checks that they are current.
#   scripts/make reference [--check]
ensure_venv
exec "$venv/bin/python" scripts/lib/render_reference.py "$@"
