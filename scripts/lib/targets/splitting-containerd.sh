# A containerd whose transfer service splits a config_path list, as containerd/containerd#14168 proposes.
#
# Patches a release, and builds it into .tools/splitting-containerd, unless it is there. It keeps the release's version
# number, as a distribution's backport would.
#   scripts/make splitting-containerd
. scripts/lib/go.sh
module=github.com/containerd/containerd/v2 version=2.4.4
target="$root/.tools/splitting-containerd"
if missing "$target/containerd"; then
    say "building containerd $version with a patch (a minute)"
    tree=$(mktemp -d)
    trap 'rm -rf "$tree"' EXIT
    release=$(module_tree "$module@v$version") || fail "cannot download $module. Is the Go module proxy reachable?"
    cp -r --no-preserve=mode "$release/." "$tree"
    sed -i 's/config\.HostDirFromRoot(/searchList(/' "$tree/core/transfer/registry/registry.go"
    cat >"$tree/core/transfer/registry/list.go" <<GO
package registry

import (
	"path/filepath"

	"$module/core/remotes/docker/config"
	"github.com/containerd/errdefs"
)

func searchList(list string) func(string) (string, error) {
	return func(host string) (string, error) {
		for _, root := range filepath.SplitList(list) {
			if dir, err := config.HostDirFromRoot(root)(host); !errdefs.IsNotFound(err) {
				return dir, err
			}
		}
		return "", errdefs.ErrNotFound
	}
}
GO
    go_build "$target" "-X $module/version.Version=$version" "$module=$tree" "$module/cmd/containerd@v$version"
fi
say "the patched containerd is in .tools/splitting-containerd"
