# The former name of k3s.
#
# Runs scripts/test k3s.
exec sh scripts/test k3s "$@"
