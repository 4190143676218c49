# The root file system of the QEMU guest.
#
# Installs Debian 12 with its cloud kernel, and Python, into .tools/guest, for tests/guest.
# Does nothing if those packages are there. Takes two minutes, and needs root and micromamba.
# To get Debian's updates, delete that directory.
is_root || fail "the guest's files must be owned by root. Run: sudo scripts/make guest"
[ "$(uname -m)" = x86_64 ] || fail "not run: the guest is built only on amd64."
packages="linux-image-cloud-amd64 tiny-initramfs systemd-sysv kmod mount procps apparmor ca-certificates curl iproute2 \
iptables ipset containerd runc containernetworking-plugins libstdc++6"
target="$root/.tools/guest"
[ "$(cat "$target/packages" 2>/dev/null)" != "$packages" ] || exit 0
need_packages mmdebstrap=mmdebstrap
say "installing Debian into .tools/guest (two minutes)"
debian() {
    rm -rf --one-file-system "$target"
    # Only root may reach the setuid programs in it.
    install -d -m 700 "$target"
    # The kernel boots without an initramfs. The mount namespace leaves no mount behind after an interrupt.
    INITRD=No unshare --mount mmdebstrap --variant=essential --include="$packages" --dpkgopt=force-unsafe-io \
        --aptopt='APT::Sandbox::User "root"' bookworm "$target/root" >"$target/log" 2>&1 </dev/null
}
retry debian || { tail -n 20 "$target/log" >&2; fail "mmdebstrap failed; the lines above say why."; }
conda_install "$target/python" python=3.15 pip
echo "$packages" >"$target/packages"
