# Runs scripts/test ci for each change, and scripts/test all once a week, on request and before a release. Only the
# latter tries the newest release of every Python package and of containerd.
#
# No test runs this file on GitHub (docs/support.md).
name: ci
on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 6"
  workflow_dispatch:
  workflow_call:
permissions:
  contents: read
jobs:
  # Each step of scripts/test all gets a job of its own, which should take at most about an hour.
  plan:
    runs-on: ubuntu-24.04
    outputs:
      commands: ${{ steps.list.outputs.commands }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - id: list
        # A called workflow sees its caller's event, which for a release is the push of a tag.
        run: |
          case "$GITHUB_EVENT_NAME $GITHUB_REF_TYPE" in
          "push branch" | "pull_request "*) commands=.ci/run ;;
          *)
            steps=$(sh scripts/test all --list)
            commands=$(echo "$steps" | sed -n 's|^[^ ]|scripts/test all &|p')
            ;;
          esac
          echo "commands=$(echo "$commands" | jq -cnR '[inputs]')" >>"$GITHUB_OUTPUT"
  ci:
    needs: plan
    strategy:
      fail-fast: false
      matrix:
        command: ${{ fromJSON(needs.plan.outputs.commands) }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ matrix.command == '.ci/run' && 90 || 180 }}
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
