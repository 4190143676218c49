#!/bin/sh
# Installs the mirror on DEBIAN plus DIRECTORY/upper, and writes DIRECTORY/disk.img. Needs a mount namespace of its own.
#   disk.sh DEBIAN DIRECTORY CHECKOUT
set -eu
debian=$1 checkout=$3
cd "$2"
mkdir work root
mount -t overlay -o "lowerdir=$debian,upperdir=upper,workdir=work" overlay root

# Installing in the guest would be slow. In a chroot, pip needs the host's way to its package index.
borrowed=""
for file in /etc/resolv.conf /etc/hosts /etc/pip.conf /etc/ssl/certs/ca-certificates.crt "${PIP_CERT:-}" /dev/null; do
    [ -e "$file" ] || continue
    [ -e "root$file" ] || install -D -m 644 /dev/null "root$file"
    mount --bind -o ro "$file" "root$file"
    borrowed="root$file $borrowed"
done
chroot root env --chdir="$checkout" --unset=TMPDIR PATH=/opt/python/bin:/usr/sbin:/usr/bin PIP_NO_CACHE_DIR=1 sh -eu <<'INSIDE'
sh scripts/install-unit
ln -s /opt/spegel-gossip/venv-* /opt/venv
python3 -m pip install --target /opt/pytest pytest
cp tests/guest/*.service /etc/systemd/system/
systemctl enable lab-shell
systemctl disable containerd
# These only cost time under emulation.
systemctl mask getty.target timers.target systemd-logind e2scrub_reap ldconfig systemd-firstboot
ldconfig
INSIDE
# shellcheck disable=SC2086 # a list of words
umount $borrowed

echo guest >root/etc/hostname
tr -d - </proc/sys/kernel/random/uuid >root/etc/machine-id
: >root/etc/resolv.conf
printf '%s\n' virtio_pci virtio_net virtio_rng overlay br_netfilter >root/etc/modules-load.d/lab.conf
mkfs.ext4 -q -E lazy_itable_init=0 -d root disk.img 8G
