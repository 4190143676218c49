# The program that the pods of the Kubernetes tests run.
#
# Builds tests/support/kubelab/pause.go into .tools/pause, unless it exists. Needs Go 1.27.
. scripts/lib/go.sh
target="$root/.tools/pause"
if missing "$target/pause"; then
    mkdir -p "$target"
    (cd tests/support/kubelab && GOTOOLCHAIN=local CGO_ENABLED=0 go build -trimpath -buildvcs=false -ldflags "-s -w" -o "$target/pause" pause.go)
fi
