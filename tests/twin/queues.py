"""Outages with many pods, and responses that have misled the mirror, as fixed scenarios."""

from twin.scenario import Fault, Move, Phase, Pod, Pull, Queue, Scenario, Setup, Story


def _queue(*phases, **story):
    return Story((Queue(phases),), is_held=False, layers=1, **story)


def _pods(count, **pod):
    return tuple(Pod(image, **pod) for image in range(count))


lost_uplink = Scenario((_queue(Phase((*_pods(3), *_pods(2, at="node")), (Fault("dropped"),))),))

thirty_pods = Scenario((_queue(Phase(_pods(30), (Fault(503),))),))

status_without_phrase = Scenario((Story((Pull(faults=(Fault(503),)),), status_line="no phrase"),))

full_download_slots = Scenario(
    (_queue(Phase((Pod(at="slow peer"), Pod(after=6.0)), (Fault(503),), at_once=True), error_body="HTML"),)
)
"""containerd 2.1 and 2.2 take the error's body for a manifest, and wait for a slot to download it."""

slow_error_after_a_move = Scenario(
    (
        Story(
            (Move("refused"), Pull("none", faults=(Fault(502, delay=3.0, is_once=True),))),
            access="private",
            in_etc_hosts=True,
        ),
    )
)


def _recoveries(fault, window, *before, **story):
    """A pod without its secret comes just after the window, and then at once after a relapse."""
    down = Phase((Pod(), Pod(after=11.0), Pod(1)), (fault,))
    phases = (down, Phase((Pod(2, login="none", after=window + 0.2),)), down, Phase(_pods(3, login="none")))
    return Scenario((Story((*before, Queue(phases)), access="private", is_held=False, layers=1, **story),))


recovery_from_errors = _recoveries(Fault(503), 0.0)
recovery_from_timeouts = _recoveries(Fault("dropped"), 1.0)
recovery_from_errors_after_a_move = _recoveries(Fault("refused"), 5.0, Move("refused"), in_etc_hosts=True)
recovery_from_timeouts_after_a_move = _recoveries(Fault("dropped"), 8.0, Move("dropped"), in_etc_hosts=True)

one_broken_repository = Scenario(
    (
        _queue(
            Phase(
                (Pod(), Pod(after=11.0), Pod(1, login="none"), Pod(2, "node", "none")),
                (Fault(503, repository=Pod().repository),),
            ),
            access="private",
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

notice_for_many_repositories = Scenario(
    (
        _queue(
            Phase((Pod(), Pod(after=11.0), Pod(1, "node"), Pod(2), Pod(3)), (Fault("notice", delay=0.8),)),
            hosts_file="k3s",
            cache="slow to miss",
            needs_header=True,
        ),
    )
)

_SICK = Pod().repository


def _partial(*phases, **story):
    return Scenario((_queue(*phases, access="private", **story),))


hanging_project = _partial(
    Phase(
        (Pod(), Pod(after=11.0), Pod(1, login="none"), Pod(2, login="none")),
        (Fault("silent", repository=_SICK), Fault("slow", delay=0.4)),
    )
)

slow_recovery = _partial(
    Phase((Pod(), Pod(after=11.0), Pod(1)), (Fault(504, delay=6.0),)),
    Phase((Pod(2, login="none", after=11.0), *_pods(3, login="none")), (Fault("slow", delay=2.0),)),
)

slow_after_a_rate_limit = Scenario(
    (
        _queue(
            Phase((Pod(at="node"),), (Fault(429),)),
            Phase((Pod(at="node", after=11.0),), (Fault("slow", delay=2.0),)),
            access="private",
        ),
    ),
    Setup(header="Authorization"),
)
"""The second pull is a retry, so it waits for a guest's probe and then for a test of the login."""

random_errors = _partial(Phase((*_pods(6, login="none"),) * 3, (Fault(502, share=1 / 3),)))

only_guests_fail = _partial(
    Phase(
        (Pod(login="none"), Pod(login="none", after=11.0), Pod(), Pod(1), Pod(1, after=11.0)),
        (Fault(503, "token", is_for_guests=True),),
    )
)

failing_project_beside_a_busy_one = _partial(
    Phase(
        (Pod(), *[Pod(1, after=5.0)] * 2, Pod(), *[Pod(1, after=5.0)] * 2, Pod()),
        (Fault(502, delay=2.0, repository=_SICK),),
    )
)

hanging_manifests = _partial(Phase((*_pods(3), Pod(after=10.0)), (Fault("silent", "name"),)))

thirty_pods_without_tokens = _partial(
    Phase((*_pods(30), Pod(after=11.0), *_pods(30)[1:]), (Fault(503, "token"),))
)
