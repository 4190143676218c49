# The release test: CI, k3s, kubeadm, a booted guest, and every supported containerd.
#
# Runs everything in CI, k3s, kubeadm, a booted guest, the cases marked `slow` or `matrix`, and each end-to-end case
# on every supported containerd. Takes over two hours and needs root. A missing tool or a skipped test is a failure.
export CI=true
need_micromamba
need_lab mkfs.btrfs=btrfs-progs podman=podman buildah=buildah qemu-aarch64-static=qemu-user-static
ensure_venv
sh scripts/test lint
say "unit, property, simulation and integration tests"
"$venv/bin/pytest" -q -n 3 tests/unit tests/property tests/engines tests/simulation tests/integration
sh scripts/test lowest
sh scripts/test newest-python
for version in 1.7.35 2.0.14 2.1.4 2.2.6 2.3.7; do
    sh scripts/make containerd "$version"
done
sh scripts/make splitting-containerd
sh scripts/make docker
sh scripts/make skopeo
sh scripts/make registries
PATH="$root/.tools/docker:$PATH" sh scripts/test e2e --containerd all
"$venv/bin/pytest" -q -n 4 --timeout 1200 tests/twin
sh scripts/test twin tests/twin/grid.py 101-112
sh scripts/test twin tests/twin/grid.py 113-116 --containerd debian
sh scripts/test twin 117-120 --containerd 2.3.7
"$venv/bin/pytest" -q tests/chaos
sh scripts/test deploy
sh scripts/test browser
sh scripts/make trivy
sh scripts/test k3s -m ""
sh scripts/make flux
sh scripts/make argocd
sh scripts/test kubeadm 1.37.2 -m ""
sh scripts/test kubeadm
sh scripts/test kubeadm --kubernetes kubeadm-ipv6
sh scripts/test guest
say "all passed"
