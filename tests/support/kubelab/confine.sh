#!/bin/sh
# Runs a command that may change the kernel's settings only for its own network namespace, and load no module.
# It must start in a new mount namespace.
#   confine.sh COMMAND...
set -eu
mount --bind /proc/sys /proc/sys
mount --bind /proc/sys/net /proc/sys/net
mount -o remount,bind,ro /proc/sys
mount -o remount,bind,ro /sys
# Cilium's agent sets these for the whole host. It gets plain files instead.
for name in unprivileged_bpf_disabled timer_migration; do
    cat "/proc/sys/kernel/$name" >"/run/$name"
    mount --bind "/run/$name" "/proc/sys/kernel/$name"
done
exec setpriv --bounding-set=-sys_module --inh-caps=-sys_module -- "$@"
