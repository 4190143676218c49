# Spegel, for the benchmarks.
#
# Builds Spegel into .tools/, for the benchmarks, unless it exists.
# Takes a few minutes. Needs Go 1.27 and the Go module proxy.
. scripts/lib/go.sh
version=0.8.3
target="$root/.tools/spegel-$version"

if missing "$target/spegel"; then
    say "building Spegel $version (a few minutes)"
    go_build "$target" "" "github.com/spegel-org/spegel@v$version"
fi
say "Spegel $version is in .tools/spegel-$version"
