# The newest release of each maintained line of containerd, which may be newer than the supported ones.
#
# Asks the Go module proxy for them, builds them, and runs the twin and the cases that differ by version on each.
# A newer line than the last one here is tried too. So is a newer beta or release candidate, whose failure is only a
# warning. Needs root, Go 1.27 and micromamba.
#   scripts/test newest-containerd [--list]     --list only prints the releases
maintained="2.0 2.3 2.4"
. scripts/lib/go.sh
need_go
list_releases() { (cd / && go list -m -versions github.com/containerd/containerd/v2); }
listed=$(retry list_releases) || fail "the Go module proxy does not list containerd's releases. Is it reachable?"
published=$(echo "$listed" | tr ' ' '\n' | sed -n 's/^v\(2\.[0-9]*\.[0-9]*\)$/\1/p' | sort -V)
releases=$(
    for line in $maintained; do
        echo "$published" | grep "^$line\." | tail -n 1 | grep . || fail "the Go module proxy has no containerd $line."
    done
    echo "$published" | sed "1,/^${maintained##* }\./d" | awk -F. '{ last[$2] = $0 } END { for (one in last) print last[one] }'
)
releases=$(echo "$releases" | sort -uV)
# Go lists the versions in order, and a prerelease before its release.
prerelease=$(echo "${listed##* v}" | grep -E -- '-(beta|rc)\.[0-9]+$' || true)
if [ "${1:-}" = --list ]; then
    printf '%s\n' "$releases" ${prerelease:+"$prerelease"}
    exit
fi
need_lab
ensure_venv

# try RELEASE: builds and tests a release, and adds the runs that fail to $failed.
try() {
    if ! sh scripts/make containerd "$1"; then
        failed="$failed build-$1"
        return
    fi
    sh scripts/test e2e --containerd "$1" -n 2 --dist loadfile -m differs_by_version --maxfail 10 ||
        failed="$failed e2e-$1"
    sh scripts/test twin tests/twin/by_release.py 1-4 --quick --jobs 3 --containerd "$1" || failed="$failed twin-$1"
}

advice="docs/internals/containerd.md says what each change means for a pull."
failed=
for release in $releases; do
    try "$release"
done
failed_releases=$failed failed=
[ -z "$prerelease" ] || try "$prerelease"
# GitHub shows a line that begins like this on the page of the run.
[ -z "$failed" ] || echo "${GITHUB_ACTIONS:+::warning::}These runs of a prerelease failed:$failed. $advice"
[ -z "$failed_releases" ] || fail "these runs failed:$failed_releases. $advice"
