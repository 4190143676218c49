"""Lets a day pass for a mirror's timers on SIGRTMIN. Python loads this file from PYTHONPATH before trio."""

import signal
import time

_DAY = 24 * 3600
_real = time.perf_counter
_jumps = []

time.perf_counter = lambda: _real() + sum(_jumps)
signal.signal(signal.SIGRTMIN, lambda *_: _jumps.append(_DAY))
