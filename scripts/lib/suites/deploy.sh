# The chart, the manifests, the alerts and the installer, without a cluster.
#
# Tests deploy/ with the real tools: helm, the Kubernetes JSON schemas, promtool.
# Needs micromamba for helm, and Debian's prometheus package for promtool.
need_packages promtool=prometheus
ensure_venv
sh scripts/make helm
exec "$venv/bin/pytest" -q tests/deploy "$@"
