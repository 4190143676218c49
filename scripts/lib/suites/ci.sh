# The CI run: scripts/test and the longer suites (tests/README.md).
# A missing tool or a skipped test is a failure.
CI=true
export CI
# Suites have no time limit, so that a slow machine still passes. pytest stops a hung test after four minutes.
run() {
    began=$(date +%s)
    say "$*"
    "$@" || fail "$* failed."
    say "$*: $(($(date +%s) - began)) s"
}
need_micromamba
need_lab "cc=gcc libc6-dev" promtool=prometheus chromium=chromium chromedriver=chromium-driver
# Build containerd, helm and kubeadm's programs at low priority while the first suites run. A suite waits for the
# program that it needs. If this build failed, the suite builds the program itself and reports the error.
mkdir -p .tools
# With autogroup scheduling, niceness applies only within a session, so renice the group too.
setsid sh -c '{ echo 19 >/proc/self/autogroup; } 2>/dev/null
    for target in "containerd 2.4.3" helm gitea kubeadm; do nice -n 19 sh scripts/make $target; done' >.tools/build.log 2>&1 &
builds=$!
trap 'kill -- -$builds 2>/dev/null || true' EXIT
trap 'exit 130' INT TERM

run sh scripts/test
run sh scripts/test clusters
run sh scripts/test newest-python
run sh scripts/test e2e
run sh scripts/test twin
run "$venv/bin/pytest" -q tests/chaos
run sh scripts/test deploy
run sh scripts/test browser
run sh scripts/test image
run sh scripts/test kubeadm tests/kube/test_tutorial.py tests/kube/test_taint_remover.py -m "not matrix"
say "all passed. Not run: the rest of tests/kube (scripts/test kubeadm, scripts/test k3s), and the booted guest (scripts/test guest)"
