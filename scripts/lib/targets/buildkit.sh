# BuildKit, for the tests of builds inside pods.
#
# Builds buildkitd and buildctl from their Go module into .tools/buildkit-VERSION, unless they exist.
# Takes a few minutes. Needs Go 1.27 and the Go module proxy.
. scripts/lib/go.sh
version=0.35.1
module=github.com/moby/buildkit
target="$root/.tools/buildkit-$version"

if missing "$target/buildctl"; then
    say "building BuildKit $version (a few minutes)"
    go_build "$target" "-X $module/version.Version=v$version" "$module/cmd/buildkitd@v$version" "$module/cmd/buildctl@v$version"
fi
say "BuildKit $version is in .tools/buildkit-$version"
