# Runs scripts/test ci, and scripts/test all once a week. Only the weekly run tries the newest release of every Python
# package and of containerd, in its steps newest-packages and newest-containerd.
#
# No test runs this file on GitHub (docs/support.md).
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
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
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
      image: golang:1.27-bookworm # Go builds containerd 2.x and Kubernetes
      options: --privileged # for network namespaces, overlay mounts and containerd
      volumes:
        - /mnt:/tmp # the runner's own disk: overlayfs cannot be stacked on the container's
    steps:
      - run: chmod 1777 /tmp # apt drops its privileges, and fails unless /tmp is world-writable
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          fetch-depth: 0 # the upgrade tests run the previous release
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE" # the runner's user owns it
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: |
          micromamba create --yes --override-channels --channel conda-forge --prefix /opt/python python=3.15
          echo "PYTHON=/opt/python/bin/python3" >>"$GITHUB_ENV"
      - run: sh -c "sh $COMMAND"
        env:
          COMMAND: ${{ matrix.command }}
