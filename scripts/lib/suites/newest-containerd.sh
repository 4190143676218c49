# The newest release of each maintained line of containerd, which may be newer than the supported ones.
#
# Asks the Go module proxy for them, builds them, and runs the twin and the cases that differ by version on each.
# A newer line than the last one here is tried too. Needs root, Go 1.27 and micromamba.
#   scripts/test newest-containerd [--list]     --list only prints the releases
maintained="2.0 2.3 2.4"
. scripts/lib/go.sh
need_go
list_releases() { (cd / && go list -m -versions github.com/containerd/containerd/v2); }
published=$(retry list_releases) || fail "the Go module proxy does not list containerd's releases. Is it reachable?"
published=$(echo "$published" | tr ' ' '\n' | sed -n 's/^v\(2\.[0-9]*\.[0-9]*\)$/\1/p' | sort -V)
releases=$(
    for line in $maintained; do
        echo "$published" | grep "^$line\." | tail -n 1 | grep . || fail "the Go module proxy has no containerd $line."
    done
    echo "$published" | sed "1,/^${maintained##* }\./d" | awk -F. '{ last[$2] = $0 } END { for (one in last) print last[one] }'
)
releases=$(echo "$releases" | sort -uV)
if [ "${1:-}" = --list ]; then
    echo "$releases"
    exit
fi
need_lab
ensure_venv
failed=
for release in $releases; do
    sh scripts/make containerd "$release"
    sh scripts/test e2e --containerd "$release" -n 2 --dist loadfile -m differs_by_version || failed="$failed e2e-$release"
    sh scripts/test twin tests/twin/by_release.py 1-4 --quick --jobs 3 --containerd "$release" || failed="$failed twin-$release"
done
[ -z "$failed" ] || fail "these runs failed:$failed. docs/internals/containerd.md says what each change means for a pull."
