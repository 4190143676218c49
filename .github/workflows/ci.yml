# Runs scripts/test ci, and scripts/test all once a week.
#
# This file has not run on GitHub yet (docs/support.md).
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
    timeout-minutes: ${{ github.event_name == 'schedule' && 360 || 90 }}
    container:
      image: golang:1.26-bookworm # Debian 12 with Python 3.11, and the Go that containerd 2.x needs
      options: --privileged # for network namespaces, overlay mounts and containerd
      volumes:
        - /mnt:/tmp # the runner's own disk: overlayfs cannot be stacked on the container's
    steps:
      - run: chmod 1777 /tmp # apt drops its privileges, and fails unless /tmp is world-writable
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the upgrade tests run the previous release
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE" # the runner's user owns it
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: sh ${{ github.event_name == 'schedule' && 'scripts/test all' || '.ci/run' }}
