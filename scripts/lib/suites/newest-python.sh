# The demo on the newest supported Python.
#
# Runs the demo on conda-forge's build of the newest supported Python, or of the given version.
# That build lacks optional features that Debian's has. Needs micromamba.
#   scripts/test newest-python [VERSION]
version=${1:-3.15}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
say "installing Python $version and spegel-gossip into a temporary directory"
conda_install "$work/env" "python=$version" pip
# Build from a copy, because the build regenerates the containerd stubs for its own Python.
mkdir "$work/source"
cp -R pyproject.toml hatch_build.py README.md LICENSE spegel_gossip "$work/source"
retry "$work/env/bin/python" -m pip install --quiet --disable-pip-version-check --root-user-action=ignore --no-compile \
    "$work/source" || fail "pip could not install the project; the lines above say why."
"$work/env/bin/spegel-gossip" demo
