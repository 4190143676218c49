# The chart on real k3s.
#
# Checks the container image, then tests the chart on real k3s: install, growth from one node to three, loss of the API
# server and upgrade, on k3s's containerd and on Debian's. The first run spends 30 more minutes building programs.
# The nodes are namespaces on this machine, which needs root, micromamba and Go 1.27.
#   scripts/test k3s [PYTEST ARGUMENTS]        -m "" includes the long cases, which are marked `matrix`
export CI=true # a skipped test is a failure
is_root || fail "network namespaces need root. Run: sudo scripts/test k3s"
need_lab ipset=ipset systemctl=systemd
[ -x /opt/cni/bin/bridge ] || need_packages /usr/lib/cni/bridge=containernetworking-plugins
sh scripts/make helm
sh scripts/make k3s
sh scripts/make spegel
ensure_venv
sh scripts/image
sh scripts/make previous image
say "testing the image, and the chart on k3s"
case "${1:-}" in
"" | -*) set -- -m "not matrix" tests/image tests/kube "$@" ;;
esac
"$venv/bin/pytest" -q --timeout 600 "$@"
