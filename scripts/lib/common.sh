# Sourced by the other scripts: sets up the virtual environment, installs system packages and prints messages.
# Plain sh. Sets $root (the checkout) and $venv, and leaves the caller in $root.

set -eu
# Resolve symbolic links, because the programs in .venv name this path, and the lab's pods mount only the real path.
root=$(cd "$(dirname "$0")/.." && pwd -P)
venv="$root/.venv"
cd "$root"
invocation=$0
# Always cache bytecode, because the tests start the program hundreds of times.
unset PYTHONDONTWRITEBYTECODE
# The hash seed orders sets, and so decides what a simulated cluster does.
export PYTHONHASHSEED=0

say() { printf '\033[1m==>\033[0m %s\n' "$*"; }
fail() { printf '%s: %s\n' "$(basename "$0")" "$*" >&2; exit 1; }

# retry COMMAND...: runs a command that needs the network, with up to three attempts.
retry() {
    for retry_delay in 5 15; do
        "$@" && return 0
        say "failed; retrying in $retry_delay s: $*" >&2
        sleep "$retry_delay"
    done
    "$@"
}

# list_parts DIRECTORY: prints the name and the first line of each script in scripts/lib/DIRECTORY.
list_parts() {
    for part in "scripts/lib/$1"/*.sh; do
        printf '  %-14s %s\n' "$(basename "$part" .sh)" "$(sed -n '1s/^# //p' "$part")"
    done
}

# print_help FILE: prints the comment at the top of a script.
print_help() { sed -n '/^#!/d; /^#/!q; s/^# \{0,1\}//p' "$1"; }

# run_part DIRECTORY NAME [ARGUMENT...]: runs scripts/lib/DIRECTORY/NAME.sh in this shell, and exits with its status.
run_part() {
    part="scripts/lib/$1/$2.sh" invocation="$0 $2"
    shift 2
    case "${1:-}" in
    -h | --help) print_help "$part" ;;
    *) . "$part" ;;
    esac
    exit
}

is_root() { [ "$(id -u)" -eq 0 ]; }

# need_packages PROGRAM=PACKAGE...: installs missing packages as root on Debian, and otherwise lists them and fails.
need_packages() {
    missing=""
    for pair in "$@"; do
        command -v "${pair%%=*}" >/dev/null 2>&1 || missing="$missing ${pair#*=}"
    done
    [ -n "$missing" ] || return 0
    if ! command -v apt-get >/dev/null 2>&1; then
        fail "missing:$missing (Debian's package names). Install them with your system's package manager and run this again."
    fi
    if ! is_root; then
        fail "missing:$missing. Run: sudo apt-get install$missing"
    fi
    say "installing$missing"
    # shellcheck disable=SC2086 # a list of words
    retry apt_install --no-install-recommends $missing || fail "apt-get install$missing failed; run it by hand to see why."
}

# need_lab [PROGRAM=PACKAGE...]: requires root and the packages for nodes in network namespaces. Assumes util-linux.
need_lab() {
    is_root || fail "network namespaces need root. Run: sudo $invocation"
    need_packages containerd=containerd runc=runc docker-registry=docker-registry skopeo=skopeo ip=iproute2 iptables=iptables \
        mkfs.ext4=e2fsprogs sysctl=procps openssl=openssl strace=strace zstd=zstd zsh=zsh curl=curl "$@"
}

need_micromamba() {
    command -v micromamba >/dev/null 2>&1 ||
        fail "micromamba is missing, and Debian does not package it. Install it (https://mamba.readthedocs.io), and run this again."
}

# conda_install DIRECTORY PACKAGE...: installs packages from conda-forge into a new directory.
conda_install() {
    need_micromamba
    retry micromamba create --quiet --yes --override-channels --channel conda-forge --prefix "$@" ||
        fail "micromamba could not install $2; the lines above say why."
}

# apt_install OPTION-OR-PACKAGE...: updates the package lists first, because stale ones refer to deleted files.
apt_install() {
    apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq "$@" >/dev/null
}

is_supported_python() { "$1" -c 'import sys; sys.exit(sys.version_info < (3, 15))' 2>/dev/null; }

# need_python: sets $python to a supported Python that can create virtual environments. PYTHON chooses one.
need_python() {
    python=${PYTHON:-$(is_supported_python python3 && echo python3 || echo python3.15)}
    is_supported_python "$python" ||
        fail "${PYTHON:-python3} is missing or older than Python 3.15. Install that version, and set PYTHON to its path."
    "$python" -c 'import ensurepip, venv' 2>/dev/null ||
        fail "$python cannot create virtual environments. On Debian or Ubuntu, run: sudo apt-get install python3-venv"
}

# ensure_venv [run]: installs the checkout into $venv, with the development tools unless `run` is given.
# Packages get their locked versions, unless PACKAGE_VERSIONS is `newest`. Returns quickly if nothing has changed.
ensure_venv() {
    wanted=${1:-dev} package_versions=${PACKAGE_VERSIONS:-locked}
    case "$package_versions" in
    locked | newest) ;;
    *) fail "PACKAGE_VERSIONS is $package_versions. Set it to newest or locked, or unset it." ;;
    esac
    need_python
    stamp="$venv/.installed"
    inputs=$(cat pyproject.toml hatch_build.py spegel_gossip/version.py spegel_gossip/stores/containerd/protos/*.proto \
        scripts/lib/venv-requirements.txt | cksum)
    state="$root $inputs $package_versions"
    have=$(cat "$stamp" 2>/dev/null || true)
    # An environment that has the development tools keeps them up to date, even for `run`.
    [ -n "$have" ] && [ "${have% run}" = "$have" ] && wanted=dev
    [ "$wanted" = dev ] || state="$state run"
    [ "$have" != "$state" ] || return 0
    if [ "$wanted" = dev ]; then
        say "installing spegel-gossip and its development tools into .venv (a minute)"
    else
        say "installing spegel-gossip into .venv (a minute, once)"
    fi
    # pip comes last, so an environment whose creation was interrupted lacks it.
    { [ -x "$venv/bin/pip" ] && is_supported_python "$venv/bin/python"; } || "$python" -m venv --clear "$venv"
    retry "$venv/bin/python" scripts/lib/install_checkout.py "$wanted" "$package_versions" ||
        fail "pip could not install the project; the lines above say why."
    printf '%s' "$state" >"$stamp"
}
