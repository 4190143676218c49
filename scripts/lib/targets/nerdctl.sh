# A nerdctl release, for the end-to-end tests.
#
# Builds nerdctl from its Go module into .tools/nerdctl-VERSION, unless it exists. Takes three CPU minutes, and needs
# Go 1.27 and the Go module proxy. kubespray ships 2.2.2.
#   scripts/make nerdctl 2.4.5
. scripts/lib/go.sh
[ $# -eq 1 ] || fail "usage: scripts/make nerdctl VERSION, for instance 2.4.5"
version=$1
module=github.com/containerd/nerdctl/v2
build_nerdctl() {
    # A test helper in 2.2 imports a directory that the published module leaves out.
    release=$(module_tree "$module@v$version") &&
        cp -rT --no-preserve=mode "$release" "$work/source" &&
        rm -f "$work/source/cmd/nerdctl/helpers/testing_linux.go" &&
        go build -C "$work/source" -trimpath -buildvcs=false -gcflags "$gcflags" \
            -ldflags "-s -w -X $module/pkg/version.Version=v$version" -o "$work/bin/" ./cmd/nerdctl
}
if missing "$root/.tools/nerdctl-$version/nerdctl"; then
    say "building nerdctl $version (a few minutes)"
    build_into "$root/.tools/nerdctl-$version" build_nerdctl
fi
say "nerdctl $version is in .tools/nerdctl-$version"
