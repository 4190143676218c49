# The demo and the fast tests on the newest supported Python, as in CI.
#
#   scripts/test newest-python [VERSION]
exec sh scripts/test python "${1:-$(supported_pythons | tail -n 1)}" fast
