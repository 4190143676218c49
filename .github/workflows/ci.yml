# Everything that scripts/ci runs. A hosted runner has cgroup v2 alone, so scripts/ci leaves tests/kube out there and says so
# at its end; a runner booted with cgroup v1 runs them too (CONTRIBUTING.md). Once a week, every case on every containerd.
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
      options: --privileged # network namespaces, overlay mounts and a containerd of its own
      volumes:
        - /mnt:/tmp # the runner's own disk: overlayfs cannot be stacked on the container's
    steps:
      - run: chmod 1777 /tmp # apt drops its privileges, and fails unless /tmp is world-writable
      - uses: actions/checkout@v4
      - run: sh ${{ github.event_name == 'schedule' && 'scripts/test-all' || '.ci/run' }}
