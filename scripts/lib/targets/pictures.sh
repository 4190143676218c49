# The pictures in the manual.
#
# Regenerates docs/demo.svg from a run of the demo, and docs/status-page.png from a roll-out on real containerds. Needs root.
sh scripts/demo --picture docs/demo.svg
STATUS_PICTURE=docs/status-page.png exec sh scripts/test browser -k test_real_roll_out
