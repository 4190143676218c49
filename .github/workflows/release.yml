# A release: images for amd64 and arm64, their SBOMs, the chart and the wheels, signed with cosign (keyless).
#
# This file has not run on GitHub yet. tests/image/test_release_workflow.py runs its commands up to the signing, against a
# local registry.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
jobs:
  release:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      image: debian:12 # the same Python as in the image
      options: --privileged # for buildah, which joins the two images under one tag
    permissions:
      contents: write # the release and its files
      packages: write # ghcr.io
      id-token: write # the OIDC identity for cosign
    env:
      REGISTRY: ghcr.io
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends ca-certificates git python3 python3-venv skopeo buildah curl
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Check that the tag matches the version, and name the image
        run: |
          version=$(sed -n 's/^__version__ = "\(.*\)"/\1/p' spegel_gossip/version.py)
          [ "v$version" = "$GITHUB_REF_NAME" ] || { echo "the tag is $GITHUB_REF_NAME, but the version is $version"; exit 1; }
          # An account's name can have capitals, but a repository's cannot.
          owner=$(echo "$GITHUB_REPOSITORY_OWNER" | tr '[:upper:]' '[:lower:]')
          printf '%s\n' "VERSION=$version" "IMAGE=$REGISTRY/$owner/spegel-gossip" "CHARTS=$REGISTRY/$owner/charts" >>"$GITHUB_ENV"
      - name: Point the chart and the links at this repository
        run: python3 scripts/lib/set_addresses.py "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" "$IMAGE" "$GITHUB_REF_NAME"
      - name: Build one wheel for both images, and the plugin's wheel
        run: |
          python3 -m venv "$RUNNER_TEMP/wheel"
          "$RUNNER_TEMP/wheel/bin/pip" install --quiet --require-hashes --no-deps --only-binary=:all: -r deploy/build-requirements.txt
          "$RUNNER_TEMP/wheel/bin/pip" wheel --quiet --no-build-isolation --no-deps -w dist . ./plugin
          echo "WHEEL=$(echo "$PWD"/dist/spegel_gossip-*.whl)" >>"$GITHUB_ENV"
      # Nothing runs inside the image while it is built, so arm64 needs no emulator.
      - name: Build the images
        run: sh scripts/image amd64 arm64
      - uses: sigstore/cosign-installer@v3
      - uses: azure/setup-helm@v4
      - name: Push
        env:
          TOKEN: ${{ secrets.GITHUB_TOKEN }}
        run: |
          # Only for this step: buildah fails if the file does not exist yet.
          export REGISTRY_AUTH_FILE="$RUNNER_TEMP/auth.json"
          storage="--root $RUNNER_TEMP/storage --runroot $RUNNER_TEMP/run --storage-driver vfs"
          echo "$TOKEN" | skopeo login "$REGISTRY" --username "$GITHUB_ACTOR" --password-stdin
          buildah $storage manifest create release
          for arch in amd64 arm64; do
            skopeo copy --preserve-digests --digestfile "dist/digest-$arch" \
              "oci-archive:dist/spegel-gossip-$VERSION-$arch.tar" "docker://$IMAGE:$VERSION-$arch"
            buildah $storage manifest add release "docker://$IMAGE@$(cat "dist/digest-$arch")"
          done
          buildah $storage manifest push --digestfile dist/digest release "docker://$IMAGE:$VERSION"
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
      - name: Publish
        uses: softprops/action-gh-release@v2
        with:
          files: |
            dist/*.whl
            dist/*.tgz
            dist/*.cdx.json
            dist/*.sigstore.json
