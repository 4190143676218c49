# cosign, for the test of a published release.
#
# Installs conda-forge's cosign 3 into .tools/cosign. Needs micromamba.
[ -x .tools/cosign/bin/cosign ] || conda_install "$root/.tools/cosign" cosign=3
