"""The watchdog process for `stuck_server.py`. It counts silence only while that server means to be stuck.

A busy machine can pause a healthy server for longer than the tests' short timeout.
"""

import runpy
import sys
from pathlib import Path

# The interpreter is isolated, and cannot import the package.
SCRIPT = Path(__file__).parents[3] / "spegel_gossip/node/watchdog_process.py"


class GatedWatchdog(runpy.run_path(str(SCRIPT))["Watchdog"]):
    def _count_silence(self, seconds):
        if self._read("comm") == "stuck\n":
            super()._count_silence(seconds)


GatedWatchdog(dict(argument.split("=") for argument in sys.argv[1:])).run()
