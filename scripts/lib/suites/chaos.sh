# Random faults while real containerds pull.
#
# Injects random faults while real containerds of mixed versions and settings pull through CRI. Fails if a pull ends differently
# than without a mirror (a success during an outage is allowed), stalls for 20 s or stores a corrupt blob, if the nodes still
# disagree a minute after the last fault, or if no more than half of the pulls had to succeed. Needs root.
#   scripts/test chaos [--seed N]... [--seconds S] [--nodes N] [--containerd VERSION]...
need_lab
ensure_venv
PYTHONPATH=tests:tests/support exec "$venv/bin/python" -u -m chaos "$@"
