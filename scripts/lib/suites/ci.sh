# The CI run: scripts/test and the longer suites (tests/README.md).
#
# A missing tool or a skipped test is a failure. Steps run side by side where two processors can carry them:
# - At most three labs run at once, because real containerds and mirrors have real timeouts.
# - The fast tests, the herds and the tutorial need the processors for themselves, and have no other lab beside them.
# - Work without real timeouts runs at low priority, in the time that the labs spend waiting.
CI=true
export CI
need_micromamba
. scripts/lib/lanes.sh
pytest=".venv/bin/pytest -q"

# If a download fails here, the step that needs the program tries again and reports the error.
start_lane builds 19 \
    "sh scripts/make containerd 2.4.4 || true" \
    "sh scripts/make k3s-resolver || true" \
    "sh scripts/make helm || true" \
    "sh scripts/make gitea || true" \
    "sh scripts/make nerdctl 2.2.2 || true" \
    "sh scripts/make kubeadm || true"
need_lab "cc=gcc libc6-dev" promtool=prometheus chromium=chromium chromedriver=chromium-driver
step "sh scripts/test"
join_lane builds
step "sh scripts/make helm"
# Two steps copy the package, in which no other may then be writing bytecode.
"$venv/bin/python" -m compileall -q spegel_gossip

# Suites have no time limit, so that a slow machine still passes. pytest stops a hung test after four minutes, which a
# test at low priority may need just for its share of the processors.
start_lane clusters 19 \
    "sh scripts/test clusters --timeout 1800" \
    "$pytest -n 2 --timeout 1800 -m 'matrix and not slow' tests/simulation"
step "sh scripts/demo"

# The end-to-end tests run two labs at a time, and this lane is the third.
start_lane third-lab 0 \
    "$pytest --timeout 600 -m 'not matrix' tests/twin" \
    "sh scripts/image" \
    "sh scripts/test deploy" \
    "$pytest -m 'not matrix' tests/image" \
    "sh scripts/test kubeadm tests/kube/test_taint_remover.py -m 'not matrix'" \
    "sh scripts/test browser -m 'not matrix'"
step "sh scripts/test e2e others"
step "$pytest -m 'not matrix' tests/chaos"
join_lane third-lab
step "sh scripts/test e2e herds"
step "sh scripts/test kubeadm tests/kube/test_tutorial.py"
join_lane clusters

print_durations
say "all passed. Not run: the rest of tests/kube (scripts/test kubeadm, scripts/test k3s), and the booted guest (scripts/test guest)"
