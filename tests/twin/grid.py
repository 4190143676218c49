"""Every combination that decides whether a test pull can tell an outage from a host that has moved.

The draw meets each of them about once in a thousand pulls. Run `scripts/test twin tests/twin/grid.py`.
"""

from itertools import cycle, product

from twin.draw import STORIES
from twin.scenario import Change, Fault, Move, Pull, Scenario, Setup, Story

_OLD_ADDRESSES = ("refused", "dropped", "no backend", "closed", 503, "web page")
_OUTAGES = (
    *map(Fault, (*_OLD_ADDRESSES, "no such host")),
    *(Fault(response, "token") for response in (503, "web page", "closed")),
    Fault(503, "name"),
    Fault(503, delay=2.0),
)
_SETTINGS = {"none": {}, "ca": {"trust": "ca"}, "header": {"needs_header": True}}
_ERROR_BODIES = cycle(("none", "JSON", "text", "HTML", "JSON"))


def _story(*steps, cache="none", settings="none", access="private"):
    return Story(
        steps,
        access=access,
        hosts_file="server",
        cache=cache,
        error_body=next(_ERROR_BODIES),
        in_etc_hosts=isinstance(steps[0], Move),
        **_SETTINGS[settings],
    )


def _moved(old_address, cache, settings="none", access="private", host="registry"):
    faults = (Fault(503, host="cache"),) if cache == "failing" else ()
    steps = (Move(old_address, host), Change("tag moves"), Pull("none", faults=faults, is_retried=True))
    return _story(*steps, cache="empty" if faults else cache, settings=settings, access=access)


def _down(fault, cache, settings="none"):
    return _story(Pull(faults=(fault,), is_retried=True), cache=cache, settings=settings)


def _moved_cache(old_address, outage, settings):
    pull = Pull("none", faults=(Fault(outage),), is_retried=True)
    return _story(Move(old_address, "cache"), pull, cache="private", settings=settings)


def _all(story, *dimensions, header="none"):
    stories = [story(*values) for values in product(*dimensions)]
    starts = range(0, len(stories), STORIES)
    return [Scenario(tuple(stories[start : start + STORIES]), Setup(header=header)) for start in starts]


_CA = ("none", "ca")
_FEW_CACHES = ("none", "empty")

moved = _all(_moved, _OLD_ADDRESSES, ("none", "empty", "dead", "failing"), _CA, ("open", "private"))
moved_with_header = _all(_moved, _OLD_ADDRESSES, ("none", "dead"), ["header"])
moved_with_login = _all(_moved, _OLD_ADDRESSES, _FEW_CACHES, header="Authorization")
moved_and_silent = _all(_moved, ["silent"], _FEW_CACHES, _CA)
moved_token_service = _all(_moved, ("refused", "closed", 503), _FEW_CACHES, _CA, ["private"], ["token"])
moved_cache = _all(_moved_cache, ("refused", 503), ("refused", 503), _CA)
down = _all(_down, _OUTAGES, ("none", "empty", "dead"), _CA)
down_with_login = _all(_down, map(Fault, _OLD_ADDRESSES), _FEW_CACHES, header="Authorization")
