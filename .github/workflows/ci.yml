# Runs scripts/ci, and scripts/test-all once a week. Hosted runners have only cgroup v2, so the latter skips tests/kube
# and says so. A runner booted with cgroup v1 runs them too (CONTRIBUTING.md).
#
# This file has not run yet.
name: ci
on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 6"
permissions:
  contents: read
jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ github.event_name == 'schedule' && 240 || 60 }}
    container:
      image: golang:1.26-bookworm # Debian 12 with Python 3.11, and the Go that containerd 2.x needs
      options: --privileged # for network namespaces, overlay mounts and containerd
      volumes:
        - /mnt:/tmp # the runner's own disk: overlayfs cannot be stacked on the container's
    steps:
      - run: chmod 1777 /tmp # apt drops its privileges, and fails unless /tmp is world-writable
      - uses: actions/checkout@v4
      - run: sh ${{ github.event_name == 'schedule' && 'scripts/test-all' || '.ci/run' }}
