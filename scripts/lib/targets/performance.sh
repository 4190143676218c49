# The tables and the chart of the benchmarks.
#
# Rewrites the figures in the README and the manual from benchmarks/results. A unit test checks that they are current.
#   scripts/make performance
ensure_venv
exec "$venv/bin/python" -m benchmarks.tables
