# The Trivy scanner, for the tests of the image.
#
# Installs conda-forge's build of the Trivy scanner into .tools/trivy, for tests/image. Needs micromamba.
[ -x .tools/trivy/bin/trivy ] || conda_install "$root/.tools/trivy" trivy
