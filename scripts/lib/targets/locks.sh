# The locked versions of the image's packages.
#
# Locks the image's packages at the newest versions that pyproject.toml and Debian 12 allow, with their hashes.
# deploy/requirements.txt and debian-packages.txt go into the image. The other deploy/*-requirements.txt build it.
#   scripts/make locks [debian]        with `debian`, the Python packages stay as they are
. scripts/lib/image.sh
case "$*" in
"") ;;
debian) builder lock; exit ;;
*) fail "usage: scripts/make locks [debian]" ;;
esac
"${PYTHON:-python3}" -m venv "$work"
retry "$work/bin/pip" install --quiet --disable-pip-version-check uv || fail "pip could not install uv."
"$work/bin/python" >"$work/build.in" <<'PYTHON'
import pathlib, tomllib
print(*tomllib.loads(pathlib.Path("pyproject.toml").read_text())["build-system"]["requires"], sep="\n")
PYTHON
# What deploy/imagebuild imports.
printf '%s\n' certifi packageurl-python python-debian >>"$work/build.in"
echo uv >"$work/uv.in"
# Only the asyncio client of the kubernetes package needs these, and scripts/image removes that client.
unused="aiohttp aiohttp-retry aiosignal aiohappyeyeballs frozenlist multidict propcache yarl"

# lock INPUT OUTPUT
lock() {
    for machine in x86_64 aarch64; do
        # shellcheck disable=SC2046,SC2086 # lists of words
        "$work/bin/uv" pip compile --quiet --no-header --no-annotate --generate-hashes --only-binary :all: \
            --python-version 3.11 --python-platform "$machine-manylinux_2_36" \
            $(printf -- '--no-emit-package %s ' $unused) "$1" >"$work/$machine"
    done
    diff "$work/x86_64" "$work/aarch64" ||
        fail "amd64 and arm64 get different versions. Exclude the one that lacks a wheel in pyproject.toml."
    { echo "# Written by scripts/make locks, for amd64 and arm64."; grep -v '^#' "$work/x86_64" | grep .; } >"$2"
    say "$2: $(grep -c == "$2") packages"
}
lock pyproject.toml deploy/requirements.txt
lock "$work/build.in" deploy/build-requirements.txt
lock "$work/uv.in" deploy/uv-requirements.txt
builder lock
