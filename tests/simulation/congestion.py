"""TCP's congestion window, with Linux's defaults: slow start, and CUBIC's response to random loss."""

import math

SEGMENT = 1448
INITIAL_WINDOW = 10 * SEGMENT
MIN_WINDOW = 2 * SEGMENT
MIN_TIMEOUT = 0.2
"""A retransmission timeout lasts one round trip plus this many seconds."""

DECREASE = 0.7
INCREASE = 3 * (1 - DECREASE) / (1 + DECREASE)
"""After a loss, the window shrinks by `DECREASE`, and then grows by `INCREASE` segments each round trip."""


class CongestionWindow:
    def __init__(self, round_trip, loss, rng):
        self._round_trip, self._loss, self._rng = round_trip, loss, rng
        self._size = INITIAL_WINDOW
        self._threshold = math.inf
        self._in_flight = self._most_in_flight = 0
        self._sent_at = 0.0

    @property
    def is_open(self):
        return self._in_flight <= self._size - SEGMENT

    def next_burst(self, now):
        """Return how many bytes to send at once. The window halves for each timeout that it was idle."""
        timeouts = (now - self._sent_at) // (self._round_trip + MIN_TIMEOUT)
        if timeouts and not self._in_flight and self._size > INITIAL_WINDOW:
            self._size = max(INITIAL_WINDOW, self._size * 0.5**timeouts)
            self._most_in_flight = 0
        # A burst is acknowledged as a whole, so a larger one would leave the link idle.
        return int(min(self._size - self._in_flight, max(INITIAL_WINDOW, self._size / 4)))

    def send(self, count, now):
        """Record a burst, and return the seconds that it loses to retransmissions."""
        self._sent_at = now
        self._in_flight += count
        self._most_in_flight = max(self._most_in_flight, self._in_flight)
        if self._rng.random() < (1 - self._loss) ** math.ceil(count / SEGMENT):
            return 0
        self._size = self._threshold = max(MIN_WINDOW, DECREASE * self._size)
        # No later segment reveals the loss of a lone segment, or that of a retransmission.
        needs_timeout = self._in_flight <= SEGMENT or self._rng.random() < self._loss
        return self._round_trip + (MIN_TIMEOUT if needs_timeout else 0)

    def acknowledge(self, count):
        self._in_flight -= count
        if self._size < 2 * self._most_in_flight:
            self._size += count if self._size < self._threshold else INCREASE * SEGMENT * count / self._size
