"""A simulated mirror's CPU: datagrams queue in its socket, and each takes time to receive, handle or send."""

import time
from collections import deque
from dataclasses import dataclass

SOCKET_QUEUE = 512
"""The datagrams that a socket holds. Further ones are dropped."""


@dataclass(frozen=True)
class CpuLimit:
    """What a mirror may use, and what its work costs in CPU seconds. Pieces and streams cost nothing."""

    cores: float
    datagram: float = 30e-6
    """The system call and the encryption, in either direction."""

    handling: float | None = 60e-6
    """The engine's work for a response. None charges what each call really takes, so runs then vary."""


class Cpu:
    """Without a limit, it does everything at once."""

    def __init__(self, clock, limit=None):
        self._clock, self.limit = clock, limit
        self.seconds = 0.0
        self.received = self.dropped = 0
        self._queue = deque()
        self._free_at = 0.0

    def receive(self, handle, *arguments):
        """Queue a datagram, and return whether the socket had room for it."""
        if self.limit is None:
            handle(*arguments)
        elif len(self._queue) >= SOCKET_QUEUE:
            self.dropped += 1
            return False
        else:
            self._queue.append((handle, arguments))
            if len(self._queue) == 1:
                self._clock.after(self._backlog, self._handle_next)
        return True

    def send(self, send, *arguments):
        """Call `send` once the work before it is done."""
        if self.limit is None:
            send(*arguments)
        else:
            self._charge(self.limit.datagram)
            self._clock.after(self._backlog, send, *arguments)

    def run(self, work, *arguments):
        """Call the engine and return its result."""
        if self.limit is None:
            return work(*arguments)
        started_at = time.thread_time()
        result = work(*arguments)
        if self.limit.handling is None:
            self._charge(time.thread_time() - started_at)
        elif result is not None:
            self._charge(self.limit.handling)
        return result

    @property
    def _backlog(self):
        return max(0.0, self._free_at - self._clock.now)

    def _charge(self, seconds):
        self.seconds += seconds
        self._free_at = self._clock.now + self._backlog + seconds / self.limit.cores

    def _handle_next(self):
        self.received += 1
        self._charge(self.limit.datagram)
        handle, arguments = self._queue.popleft()
        handle(*arguments)
        if self._queue:
            self._clock.after(self._backlog, self._handle_next)
