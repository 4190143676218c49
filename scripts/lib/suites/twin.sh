# Two real containerds, with and without the mirror, on drawn nodes and registries.
#
# Fails if a pull differs in a way that the manual does not list. Needs root, Go 1.27 and micromamba.
#   scripts/test twin                       the fixed seeds and examples, as CI runs them
#   scripts/test twin SEED|FIRST-LAST|FILE.py [--containerd VERSION] [--jobs N] [--quick] [--shrink] [--logs DIR] [-v]
need_lab
ensure_venv
sh scripts/make containerd 2.4.4
sh scripts/make helm
# The scenarios mostly wait, so more run at once than there are processors.
[ $# -gt 0 ] || exec "$venv/bin/pytest" -q -n 4 --timeout 600 -m "not matrix" tests/twin
PYTHONPATH=plugin:tests:tests/support exec "$venv/bin/python" -u -m twin "$@"
