# A skopeo that creates cosign keys, for the end-to-end tests.
#
# Installs conda-forge's skopeo into .tools/skopeo, because Debian 12's cannot create cosign keys. Needs micromamba.
[ -x .tools/skopeo/bin/skopeo ] || conda_install "$root/.tools/skopeo" skopeo
