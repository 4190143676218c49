# The command output in the manual.
#
# Runs the commands whose output the manual shows on a cluster of three real containerds, and rewrites the pages whose
# output has changed. Needs root. tests/e2e/commands/test_manual_examples.py describes the cluster.
need_lab
ensure_venv
UPDATE_EXAMPLES=1 exec "$venv/bin/pytest" -q tests/e2e/commands/test_manual_examples.py
