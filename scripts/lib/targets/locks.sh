# The locked versions of the packages in the image and in .venv.
#
# Locks the image's packages at the newest versions that pyproject.toml and Debian 12 allow, with their hashes.
# deploy/requirements.txt and *-packages.txt go into the image. The other deploy/*-requirements.txt build it.
# scripts/lib/venv-requirements.txt has the versions for .venv: the image's, and the newest of the other packages.
#   scripts/make locks            everything; needs micromamba
#   scripts/make locks debian     only Debian's packages
#   scripts/make locks venv       only the packages that the image does not have, such as the development tools
. scripts/lib/image.sh
case "$*" in
"" | venv) ;;
debian) builder lock-debian; exit ;;
*) fail "usage: scripts/make locks [debian | venv]" ;;
esac
need_python
"$python" -m venv "$work"
retry "$work/bin/pip" install --quiet --disable-pip-version-check uv || fail "pip could not install uv."
"$work/bin/python" >"$work/backend.in" <<'PYTHON'
import pathlib, tomllib
print(*tomllib.loads(pathlib.Path("pyproject.toml").read_text())["build-system"]["requires"], sep="\n")
PYTHON
# What deploy/imagebuild imports.
printf '%s\n' certifi packageurl-python python-debian | cat "$work/backend.in" - >"$work/build.in"
echo uv >"$work/uv.in"
# Only the asyncio client of the kubernetes package needs these, and scripts/image removes that client.
unused="aiohttp aiohttp-retry aiosignal aiohappyeyeballs frozenlist multidict propcache yarl"

# lock INPUT OUTPUT
lock() {
    for machine in x86_64 aarch64; do
        # shellcheck disable=SC2046,SC2086 # lists of words
        "$work/bin/uv" pip compile --quiet --no-header --no-annotate --generate-hashes --only-binary :all: \
            --python-version 3.15 --python-platform "$machine-manylinux_2_36" \
            $(printf -- '--no-emit-package %s ' $unused) "$1" >"$work/$machine"
    done
    diff "$work/x86_64" "$work/aarch64" ||
        fail "amd64 and arm64 get different versions. Exclude the one that lacks a wheel in pyproject.toml."
    { echo "# Written by scripts/make locks, for amd64 and arm64."; grep -v '^#' "$work/x86_64" | grep .; } >"$2"
    say "$2: $(grep -c == "$2") packages"
}

# lock_venv OUTPUT: the image's packages keep their versions.
lock_venv() {
    sed -n 's/^\([^ ]*==[^ ]*\).*/\1/p' deploy/requirements.txt >"$work/image.txt"
    "$work/bin/uv" pip compile --quiet --no-header --no-annotate --universal --fork-strategy fewest --python-version 3.15 \
        --constraint "$work/image.txt" --extra dev pyproject.toml "$work/backend.in" >"$work/universal"
    { echo "# Written by scripts/make locks, for every platform."; grep == "$work/universal"; } >"$1"
    say "$1: $(grep -c == "$1") versions"
}

if [ $# -eq 0 ]; then
    lock pyproject.toml deploy/requirements.txt
    lock "$work/build.in" deploy/build-requirements.txt
    lock "$work/uv.in" deploy/uv-requirements.txt
fi
lock_venv scripts/lib/venv-requirements.txt
[ $# -gt 0 ] || { builder lock-debian && builder lock-conda; }
