# The previous release, for the tests of an upgrade.
#
# Exports it from the Git history into .tools/previous, unless it is there. It runs with this checkout's dependencies.
#   scripts/make previous [image]       `image` also builds its container image
commit=c82974ca # 0.20.0
target="$root/.tools/previous"
ensure_venv
if [ "$(cat "$target/.commit" 2>/dev/null)" != $commit ]; then
    git cat-file -e "$commit^{commit}" 2>/dev/null || fail "this clone lacks commit $commit. Run: git fetch --unshallow"
    rm -rf "$target"
    mkdir -p "$target"
    git archive $commit | tar -x -C "$target"
    retry "$venv/bin/python" -m pip install --quiet --disable-pip-version-check --no-deps --target "$target/site" "$target" ||
        fail "pip could not install the previous release; the lines above say why."
    echo $commit >"$target/.commit"
fi
if [ "${1:-}" = image ] && ! ls "$target"/dist/*.tar >/dev/null 2>&1; then
    SOURCE_DATE_EPOCH=$(git log -1 --format=%ct $commit) sh "$target/scripts/image"
fi
say "the previous release is in .tools/previous"
