# Real containerds and a registry in network namespaces.
#
# The end-to-end suite, each case on the containerds that can affect it: Debian's 1.6, the newest, or both. Needs root, and
# Go 1.27 for the newest (scripts/make containerd, a minute).
#   scripts/test e2e                             the cases that CI runs
#   scripts/test e2e herds | others [OPTIONS]    only those in which many nodes pull at once, or only the others
#   scripts/test e2e PYTEST-ARGUMENT...          --containerd all for every version, or files
need_lab
ensure_venv
sh scripts/make containerd 2.4.4 || {
    [ "${CI:-}" = true ] && fail "containerd 2.4.4 could not be built, and CI must test it."
    say "containerd 2.4.4: not run"
}
sh scripts/make k3s-resolver || say "the containerd of k3s: not run"
sh scripts/make gitea || say "real registry servers: not run"
sh scripts/make nerdctl 2.2.2 || say "nerdctl: not run"
sh scripts/make helm || say "the chart's mounts: not run"
if [ "$(git rev-parse --is-shallow-repository 2>/dev/null)" = false ]; then
    sh scripts/make previous
else
    say "mixed releases: not run, because this checkout has no history"
    export PYTEST_ADDOPTS="${PYTEST_ADDOPTS:-} --ignore=tests/e2e/membership/test_mixed_releases.py"
    PYTEST_ADDOPTS="$PYTEST_ADDOPTS --deselect=tests/e2e/network/test_encryption.py::test_the_previous_release"
fi
others() {
    say "end-to-end tests, two at a time"
    "$venv/bin/pytest" -q -n 2 --dist loadfile -m "not matrix" --ignore=tests/e2e/swarm tests/e2e "$@"
}
# These saturate the CPUs, so they run alone.
herds() {
    say "end-to-end tests with many simultaneous pulls"
    "$venv/bin/pytest" -q -m "not matrix" tests/e2e/swarm "$@"
}
case "${1:-}" in
"")
    others
    herds
    ;;
others | herds) "$@" ;;
*)
    files=tests/e2e
    for argument; do
        [ ! -e "${argument%%::*}" ] || files=
    done
    exec "$venv/bin/pytest" -q $files "$@"
    ;;
esac
