# A containerd release, for the end-to-end tests.
#
# Builds containerd and ctr (1.7 or later) from their Go module into .tools/containerd-VERSION, unless they exist.
# Used by the end-to-end tests. Takes a minute, and needs Go 1.27 and the Go module proxy.
#   scripts/make containerd 2.2.10
. scripts/lib/go.sh
[ $# -eq 1 ] || fail "usage: scripts/make containerd VERSION, for instance 2.2.10"
version=$1
case "$version" in
1.7.[0-9]*) module=github.com/containerd/containerd ;;
2.[0-9]*.[0-9]*) module=github.com/containerd/containerd/v2 ;;
*) fail "$version is neither 1.7.x nor 2.x.y; Debian has containerd 1.6: apt-get install containerd" ;;
esac
target="$root/.tools/containerd-$version"
if missing "$target/ctr"; then
    say "building containerd $version (a minute)"
    # Embed the version as a release build does. Otherwise 1.7 reports "unknown".
    go_build "$target" "-X $module/version.Version=$version" "$module/cmd/containerd@v$version" "$module/cmd/ctr@v$version"
fi
say "containerd $version is in .tools/containerd-$version"
