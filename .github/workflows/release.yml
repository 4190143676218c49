# A release: images for amd64 and arm64, their SBOMs, the chart and the wheels, signed with cosign (keyless), and the
# platforms' values and plain manifests. Run scripts/make release before you push the tag (CONTRIBUTING.md).
#
# No test runs this file on GitHub. tests/kube/test_published_release.py runs its commands against a local registry.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
jobs:
  # Nothing is published until every step of scripts/test all has passed.
  tests:
    uses: ./.github/workflows/ci.yml
  release:
    needs: tests
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      image: python:3.15-slim-bookworm # the image's bytecode needs this version
      options: --privileged # for buildah, which joins the two images under one tag
    permissions:
      contents: write # the release and its files
      packages: write # ghcr.io
      id-token: write # the OIDC identity for cosign
    env:
      REGISTRY: ghcr.io
    steps:
      # cosign's installer needs curl, and envsubst from gettext-base.
      - run: >-
          apt-get update && apt-get install -y --no-install-recommends
          buildah ca-certificates curl gettext-base git skopeo
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Check that the tag matches the version, and name the image
        run: |
          version=$(sed -n 's/^__version__ = "\(.*\)"/\1/p' spegel_gossip/version.py)
          [ "v$version" = "$GITHUB_REF_NAME" ] || { echo "the tag is $GITHUB_REF_NAME, but the version is $version"; exit 1; }
          # An account's name can have capitals, but a repository's cannot.
          owner=$(echo "$GITHUB_REPOSITORY_OWNER" | tr '[:upper:]' '[:lower:]')
          printf '%s\n' "VERSION=$version" "IMAGE=$REGISTRY/$owner/spegel-gossip" "CHARTS=$REGISTRY/$owner/charts" >>"$GITHUB_ENV"
      - name: Check the changelog and the addresses, and collect the release's text, values and manifests
        run: |
          mkdir -p dist
          sh scripts/make release "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" --registry "$REGISTRY" --check >dist/release.md
          # A release's files share one directory, and both kinds are named after the platforms.
          for file in deploy/platforms/*.yaml; do cp "$file" "dist/values-${file##*/}"; done
          for file in deploy/manifests/*.yaml; do cp "$file" "dist/manifest-${file##*/}"; done
      - name: Build one wheel for both images, and the plugin's wheel
        run: |
          python3 -m venv "$RUNNER_TEMP/wheel"
          "$RUNNER_TEMP/wheel/bin/pip" install --quiet --require-hashes --no-deps --only-binary=:all: -r deploy/build-requirements.txt
          "$RUNNER_TEMP/wheel/bin/pip" wheel --quiet --no-build-isolation --no-deps -w dist . ./plugin
          echo "WHEEL=$(echo "$PWD"/dist/spegel_gossip-*.whl)" >>"$GITHUB_ENV"
      # Nothing runs inside the image while it is built, so arm64 needs no emulator.
      - name: Build the images
        run: sh scripts/image amd64 arm64
      - uses: sigstore/cosign-installer@6f9f17788090df1f26f669e9d70d6ae9567deba6 # v4.1.2
      - uses: azure/setup-helm@9bc31f4ebc9c6b171d7bfbaa5d006ae7abdb4310 # v5.0.1
        with:
          version: v4.2.0
      - name: Push
        env:
          TOKEN: ${{ secrets.GITHUB_TOKEN }}
        run: |
          # Only for this step: buildah fails if the file does not exist yet.
          export REGISTRY_AUTH_FILE="$RUNNER_TEMP/auth.json"
          index() { buildah --root "$RUNNER_TEMP/storage" --runroot "$RUNNER_TEMP/run" --storage-driver vfs manifest "$@"; }
          echo "$TOKEN" | skopeo login "$REGISTRY" --username "$GITHUB_ACTOR" --password-stdin
          index create release
          for arch in amd64 arm64; do
            skopeo copy --preserve-digests --digestfile "dist/digest-$arch" \
              "oci-archive:dist/spegel-gossip-$VERSION-$arch.tar" "docker://$IMAGE:$VERSION-$arch"
            index add release "docker://$IMAGE@$(cat "dist/digest-$arch")"
          done
          index push --digestfile dist/digest release "docker://$IMAGE:$VERSION"
          echo "$TOKEN" | helm registry login "$REGISTRY" --username "$GITHUB_ACTOR" --password-stdin
          helm package deploy/chart --version "$VERSION" --app-version "$VERSION" --destination dist
          helm push "dist/spegel-gossip-$VERSION.tgz" "oci://$CHARTS" 2>&1 | tee "$RUNNER_TEMP/pushed"
          sed -n 's/^Digest: //p' "$RUNNER_TEMP/pushed" | grep . >dist/digest-chart
      - name: Sign, and attest the SBOMs
        env:
          TOKEN: ${{ secrets.GITHUB_TOKEN }}
        run: |
          echo "$TOKEN" | cosign login "$REGISTRY" --username "$GITHUB_ACTOR" --password-stdin
          cosign sign --yes --recursive "$IMAGE@$(cat dist/digest)"
          cosign sign --yes "$CHARTS/spegel-gossip@$(cat dist/digest-chart)"
          for arch in amd64 arm64; do
            cosign attest --yes --type cyclonedx --predicate "dist/spegel-gossip-$VERSION-$arch.cdx.json" \
              "$IMAGE@$(cat "dist/digest-$arch")"
          done
          for file in dist/*.whl dist/*.tgz dist/*.cdx.json; do
            cosign sign-blob --yes --bundle "$file.sigstore.json" "$file"
          done
      - name: Publish # zizmor: ignore[superfluous-actions] the container has no gh
        uses: softprops/action-gh-release@b4309332981a82ec1c5618f44dd2e27cc8bfbfda # v3.0.0
        with:
          body_path: dist/release.md
          fail_on_unmatched_files: true
          files: |
            dist/*.whl
            dist/*.tgz
            dist/*.cdx.json
            dist/*.sigstore.json
            dist/values-*.yaml
            dist/manifest-*.yaml
