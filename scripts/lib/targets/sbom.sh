# The SBOM of an image archive.
#
# Prints the SBOM (CycloneDX 1.5, JSON) of an image built by scripts/image, from the archive's actual content.
#   scripts/make sbom dist/spegel-gossip-0.21.0-amd64.tar
[ $# -eq 1 ] || fail "usage: scripts/make sbom ARCHIVE; scripts/image writes one into dist/."
[ -f "$1" ] || fail "there is no $1; scripts/image writes archives into dist/."
exec "${PYTHON:-python3}" deploy/imagebuild/sbom.py "$1"
