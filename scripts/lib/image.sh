# Sourced after common.sh by the scripts that run deploy/imagebuild. Sets $work, a temporary directory.

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 130' INT TERM HUP

# locked_venv PYTHON NAME: installs deploy/NAME-requirements.txt into a new environment, $work/NAME.
locked_venv() {
    "$1" -m venv "$work/$2"
    retry "$work/$2/bin/python" -m pip install --quiet --disable-pip-version-check --no-compile \
        --require-hashes --no-deps --only-binary=:all: -r "deploy/$2-requirements.txt" ||
        fail "pip could not install the build tools; the lines above say why."
}

# Only the image's version of Python can compile the image's bytecode.
prepare_builder() {
    say "installing the build tools into a temporary directory"
    for candidate in "${PYTHON:-python3}" python3.15; do
        if "$candidate" -c 'import compression.zstd, ensurepip, lzma, sys; sys.exit(sys.implementation.cache_tag != "cpython-315")' 2>/dev/null; then
            locked_venv "$candidate" build
            return
        fi
    done
    need_python
    say "the image's bytecode needs Python 3.15, so uv provides one in .tools/python"
    locked_venv "$python" uv
    UV_PYTHON_INSTALL_DIR="$root/.tools/python" "$work/uv/bin/uv" venv --quiet --no-project --managed-python \
        --python cpython@3.15 "$work/python" ||
        fail "uv could not download Python 3.15. Install it yourself, so that python3.15 is in PATH."
    locked_venv "$work/python/bin/python" build
}

# builder amd64|arm64|lock-debian|lock-conda
builder() {
    [ -d "$work/build" ] || prepare_builder
    PYTHONPATH="$root/deploy:$root" "$work/build/bin/python" -m imagebuild "$(mktemp -d "$work/XXXXXX")" "$1"
}
