# The contents of the container image.
#
# Builds the container image and checks its contents (2 minutes). scripts/test k3s also runs the image.
is_root || fail "the tests run the image with chroot. Run: sudo scripts/test image"
ensure_venv
sh scripts/image
say "testing the image"
"$venv/bin/pytest" -q -m "not matrix" tests/image "$@"
