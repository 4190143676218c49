# The demo and the usual tests with the newest release of every package, instead of the locked one.
#
# Shows what `pip install` gives a user today, and what the next `scripts/make locks` would break.
# Runs in a fresh copy, on the newest supported Python, because some releases need it. Needs micromamba.
#   scripts/test newest-packages [ARGUMENTS OF scripts/test]
export PACKAGE_VERSIONS=newest
exec sh scripts/test python "$(supported_pythons | tail -n 1)" "$@"
