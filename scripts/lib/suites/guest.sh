# The systemd unit and the image on Debian in QEMU.
#
# Boots Debian in QEMU and tests the systemd unit, a reboot, the image under the chart's limits, and the labs on cgroup v2.
# Needs root, amd64 and Go 1.27, but no KVM.
#   scripts/test guest [PYTEST OPTIONS]
export CI=true # a skipped test is a failure
need_lab qemu-system-x86_64=qemu-system-x86
ensure_venv
sh scripts/make guest
sh scripts/make containerd 2.4.4
sh scripts/make k3s
sh scripts/image
say "testing in a booted guest"
exec "$venv/bin/pytest" -q --timeout 3600 tests/guest "$@"
