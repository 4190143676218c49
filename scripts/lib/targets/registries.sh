# zot, Distribution 3 and nginx, for the tests on real registry servers.
#
# Builds zot without its extensions and Distribution into .tools/, unless they exist, and installs Debian's nginx.
# Takes about 18 CPU minutes, and needs Go 1.27 and the Go module proxy.
. scripts/lib/go.sh
zot=2.1.23
distribution=3.1.5
need_packages nginx=nginx
if missing "$root/.tools/distribution-$distribution/registry"; then
    say "building Distribution $distribution"
    go_build "$root/.tools/distribution-$distribution" "" "github.com/distribution/distribution/v3/cmd/registry@v$distribution"
fi
if missing "$root/.tools/zot-$zot/zot"; then
    say "building zot $zot"
    export GOTOOLCHAIN=local CGO_ENABLED=0
    release=$(module_tree "zotregistry.dev/zot/v2@v$zot") || fail "cannot download zot. Is the Go module proxy reachable?"
    go build -C "$release" -trimpath -buildvcs=false -gcflags "$gcflags" -ldflags "-s -w" \
        -o "$root/.tools/zot-$zot/zot" ./cmd/zot || fail "the build of zot failed; the lines above say why."
fi
say "zot $zot and Distribution $distribution are in .tools/"
