# Runs scripts/test ci, and scripts/test all once a week. Only the weekly run tries the newest release of every Python
# package, in its step newest-packages.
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
  # GitHub ends a job after six hours, so each step of scripts/test all gets a job of its own.
  plan:
    runs-on: ubuntu-24.04
    outputs:
      commands: ${{ steps.list.outputs.commands }}
    steps:
      - uses: actions/checkout@v4
      - id: list
        run: |
          if [ "$GITHUB_EVENT_NAME" = schedule ]; then
            commands=$(sh scripts/test all --list | sed -n 's|^[^ ]|scripts/test all &|p')
          else
            commands=.ci/run
          fi
          echo "commands=$(echo "$commands" | jq -cnR '[inputs]')" >>"$GITHUB_OUTPUT"
  ci:
    needs: plan
    strategy:
      fail-fast: false
      matrix:
        command: ${{ fromJSON(needs.plan.outputs.commands) }}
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
      - run: sh ${{ matrix.command }}
