# A release: images for amd64 and arm64, their SBOMs, the chart and the wheel, signed with cosign (keyless).
#
# This file has not run yet. scripts/test-image covers scripts/image and scripts/sbom for amd64. The arm64
# image is built the same way and has never been run.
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
      options: --privileged # mmdebstrap and buildah create mounts
    permissions:
      contents: write # the release and its files
      packages: write # ghcr.io
      id-token: write # the OIDC identity for cosign
    env:
      IMAGE: ghcr.io/${{ github.repository_owner }}/spegel-gossip
      REGISTRY_AUTH_FILE: /tmp/auth.json # for skopeo and buildah
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends ca-certificates git python3 python3-venv skopeo buildah mmdebstrap curl
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Check that the tag matches the version
        run: |
          version=$(sed -n 's/^__version__ = "\(.*\)"/\1/p' spegel_gossip/version.py)
          [ "v$version" = "$GITHUB_REF_NAME" ] || { echo "the tag is $GITHUB_REF_NAME, but the version is $version"; exit 1; }
          echo "VERSION=$version" >>"$GITHUB_ENV"
      - name: Build one wheel for both images
        run: |
          python3 -m venv /tmp/wheel
          /tmp/wheel/bin/pip wheel --quiet --no-deps -w dist .
          echo "WHEEL=$(echo "$PWD"/dist/spegel_gossip-*.whl)" >>"$GITHUB_ENV"
      # Nothing runs inside the image while it is built, so arm64 needs no emulator.
      - run: sh scripts/image amd64
      - run: sh scripts/image arm64
      - uses: sigstore/cosign-installer@v3
      - uses: azure/setup-helm@v4
      - name: Push
        env:
          TOKEN: ${{ secrets.GITHUB_TOKEN }}
        run: |
          echo "$TOKEN" | skopeo login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
          buildah --storage-driver vfs manifest create release
          for arch in amd64 arm64; do
            skopeo copy --preserve-digests --digestfile "dist/digest-$arch" \
              "oci-archive:dist/spegel-gossip-$VERSION-$arch.tar" "docker://$IMAGE:$VERSION-$arch"
            buildah --storage-driver vfs manifest add release "docker://$IMAGE@$(cat "dist/digest-$arch")"
          done
          buildah --storage-driver vfs manifest push --digestfile dist/digest release "docker://$IMAGE:$VERSION"
          echo "$TOKEN" | helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
          helm package deploy/chart --version "$VERSION" --app-version "$VERSION" --destination dist
          helm push "dist/spegel-gossip-$VERSION.tgz" "oci://ghcr.io/$GITHUB_REPOSITORY_OWNER/charts"
      - name: Sign, and attest the SBOMs
        env:
          TOKEN: ${{ secrets.GITHUB_TOKEN }}
        run: |
          echo "$TOKEN" | cosign login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
          cosign sign --yes --recursive "$IMAGE@$(cat dist/digest)"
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
