# The hosts.toml resolver of k3s's containerd, for the end-to-end tests.
#
# Builds tests/support/lab/resolve against the fork of containerd in k3s into .tools/, unless it exists. That fork reads
# hosts.toml differently. Used by the end-to-end tests. Needs Go 1.27 and the Go module proxy.
. scripts/lib/go.sh
module=github.com/containerd/containerd/v2
# The release in the k3s of scripts/make k3s.
version=2.1.5
target="$root/.tools/resolver-$version-k3s1"
if missing "$target/resolve"; then
    say "building the resolver of containerd $version-k3s1"
    go_build "$target" "" "$module=github.com/k3s-io/containerd/v2@v$version-k3s1" \
        "$module/core/remotes/docker/config@v$version" tests/support/lab/resolve
fi
