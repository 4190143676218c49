"""Outages with many pods, and responses that have misled the mirror, as fixed scenarios."""

from twin.scenario import Fault, Move, Phase, Pod, Pull, Queue, Scenario, Story


def _queue(*phases, **story):
    return Story((Queue(phases),), is_held=False, layers=1, **story)


def _pods(count, **pod):
    return tuple(Pod(image, **pod) for image in range(count))


lost_uplink = Scenario((_queue(Phase((*_pods(3), *_pods(2, at="node")), (Fault("dropped"),))),))

thirty_pods = Scenario((_queue(Phase(_pods(30), (Fault(503),))),))

status_without_phrase = Scenario((Story((Pull(faults=(Fault(503),)),), status_line="no phrase"),))

full_download_slots = Scenario(
    (_queue(Phase((Pod(at="slow peer"), Pod(after=2.0)), (Fault(503),), at_once=True)),)
)
"""containerd 2.1 and 2.2 need a download slot for some test pulls."""

slow_error_after_a_move = Scenario(
    (
        Story(
            (Move("refused"), Pull("none", faults=(Fault(502, delay=3.0, is_once=True),))),
            access="private",
            in_etc_hosts=True,
        ),
    )
)

notice_and_then_a_rate_limit = Scenario(
    (
        Story(
            (
                Pull(faults=(Fault("notice"),), is_retried=True),
                Pull("none", faults=(Fault(429, "token"),), is_retried=True),
            ),
            access="private",
        ),
    )
)
