# The status page in Chromium.
#
# Tests the status page in Debian's Chromium, also on real containerds, which needs root.
# PICTURES=DIR saves desktop and mobile screenshots, light and dark.
need_lab chromium=chromium chromedriver=chromium-driver
ensure_venv
exec "$venv/bin/pytest" -q tests/browser "$@"
