# Sourced after common.sh by the scripts that build programs from Go modules into .tools/. They share Go's own build
# cache and can run concurrently: a lock per program prevents duplicate builds.

# The compiler spends less time on garbage collection, and writes no debug information for the linker to strip.
export GOGC=400 GOMEMLIMIT=2GiB
gcflags="all=-dwarf=false"

# missing FILE: succeeds if the program FILE still has to be built. Waits while another script builds it.
missing() {
    [ ! -x "$1" ] || return 1
    mkdir -p "$root/.tools"
    # The lock is held until this script checks the next program or exits.
    exec 9>"$root/.tools/.$(basename "$(dirname "$1")").lock"
    flock 9
    [ ! -x "$1" ] || return 1
    need_go
}

# need_go: fails unless Go 1.27 or later is in PATH.
need_go() {
    command -v go >/dev/null 2>&1 || fail "not run: needs Go >= 1.27, and there is no go in PATH (https://go.dev/dl/)."
    go_minor=$(go env GOVERSION | sed -n 's/^go1\.\([0-9]*\).*/\1/p')
    [ "${go_minor:-0}" -ge 27 ] || fail "not run: needs Go >= 1.27, this is $(go env GOVERSION) (https://go.dev/dl/)."
}

# build_into TARGET FUNCTION [ARGUMENT...]: runs a function that fills $work/bin, and moves that to TARGET, atomically.
# $work is a temporary directory.
build_into() (
    target=$1
    shift
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    trap 'exit 130' INT TERM
    # local: use the installed toolchain and never download another.
    export GOTOOLCHAIN=local CGO_ENABLED=0
    mkdir "$work/bin"
    (retry "$@") >"$work/log" 2>&1 || {
        tail -n 20 "$work/log" >&2
        fail "the build of ${target#"$root"/} failed; the lines above say why. Is the Go module proxy reachable?"
    }
    rm -rf "$target"
    mkdir -p "$(dirname "$target")"
    mv "$work/bin" "$target"
)

# go_build TARGET LDFLAGS PACKAGE@VERSION...: builds the packages into the directory TARGET.
# A temporary module gives them the dependency versions of their release. An argument can also be a directory with
# one of our programs, which is built against the modules listed before it, or MODULE=FORK@VERSION.
go_build() (
    target=$1
    shift
    build_into "$target" build_packages "$@"
)

build_packages() (
    ldflags=$1
    shift
    printf 'module tools\n\ngo 1.27\n' >"$work/go.mod"
    modules="" packages=""
    for one in "$@"; do
        case "$one" in
        *=*) echo "replace ${one%=*} => $(echo "${one#*=}" | tr @ ' ')" >>"$work/go.mod" ;;
        *@*) modules="$modules $one" packages="$packages ${one%@*}" ;;
        *) cp -r "$one" "$work/" && own="./$(basename "$one")" ;;
        esac
    done
    # shellcheck disable=SC2086 # lists of words
    cd "$work" && go get -tool $modules &&
        go build -trimpath -buildvcs=false -gcflags "$gcflags" -ldflags "-s -w $ldflags" -o bin/ ${own:-$packages}
)

# module_tree MODULE@VERSION: downloads a module, and prints its read-only directory.
module_tree() {
    (cd / && go mod download -json "$1") | sed -n 's/.*"Dir": "\(.*\)".*/\1/p' | grep .
}
