# Every test: the release check, k3s, Cilium, a booted guest, and the long cases.
#
# Also runs the cases marked `slow` or `matrix`, and each end-to-end case on every containerd that it declares.
# Takes many hours and needs root, so the hosted workflows give each step a job. A missing tool or a skipped test
# fails its step. The run continues after a failed step, and ends with a table.
#   scripts/test all            every step
#   scripts/test all STEP...    only these steps; each builds the programs that it needs
#   scripts/test all --list     the steps and their commands
export CI=true
. scripts/lib/named_steps.sh
. scripts/lib/version_steps.sh
suite="sh scripts/test"
make="sh scripts/make"
pytest=".venv/bin/pytest -q"
neighbours=tests/e2e/clients/test_neighbours.py

define_step lint "$suite lint"
define_step fast "$suite fast -m ''"
define_step clusters "$suite clusters -m '' --timeout 1800"
define_step seeds "$suite seeds"
define_step newest-packages "$suite newest-packages"
define_step newest-containerd "$suite newest-containerd"
define_parts e2e 3 "$make splitting-containerd" "$make docker" "$make skopeo" "$make registries" "$make spegel" \
    "$make buildkit" "$make nerdctl 2.4.5" \
    "PATH=\"\$PWD/.tools/docker:\$PATH\" $suite e2e others -m '' --ignore=$neighbours"
define_step herds "$suite e2e herds -m ''"
define_version_steps differs_by_version
define_step clients "$make containerd 2.4.4" "$make docker" "$make nerdctl 2.2.2" "$make nerdctl 2.4.5" \
    "PATH=\"\$PWD/.tools/docker:\$PATH\" $pytest $neighbours"
define_step twin "$make containerd 2.1.9" "$make containerd 2.4.4" "$make helm" "$pytest -n 4 --timeout 1200 tests/twin"
define_step twin-grid "$suite twin tests/twin/grid.py 101-112 --policy fallback"
define_step twin-grid-debian "$suite twin tests/twin/grid.py 113-116 --containerd debian"
define_step twin-2.3 "$make containerd 2.3.9" "$suite twin 117-120 --containerd 2.3.9"
define_step chaos "$make containerd 2.4.4" "$pytest tests/chaos"
define_step deploy "$suite deploy"
define_step browser "$suite browser"
define_step image "$make trivy" "$suite image -m ''"
define_parts k3s 3 "$suite k3s tests/kube"
define_parts kubeadm-newest 5 "$make containerd 2.4.3" "$make flux" "$make argocd" "$make cosign" \
    "$make buildkit" "$make docker" "$suite kubeadm 1.38.0 -m ''"
define_step kubeadm "$suite kubeadm"
define_step kubeadm-ipv6 "$suite kubeadm --kubernetes kubeadm-ipv6"
define_step cilium "$suite cilium"
define_step guest "$suite guest"

if [ "${1:-}" = --list ]; then
    list_steps
    exit
fi
select_steps "$@"
need_micromamba
need_lab mkfs.btrfs=btrfs-progs mkfs.xfs=xfsprogs podman=podman buildah=buildah pipx=pipx \
    qemu-aarch64-static=qemu-user-static
ensure_venv
run_steps
