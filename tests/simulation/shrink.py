"""Reduces a scenario to the fewest events, nodes, layers and oddities that still break a rule."""

from dataclasses import MISSING, fields, replace

from simulation.oracle import judge
from simulation.scenario import Import, Partition, Pull, Push


def shrink(verdict, rule, *, runs=150, judge=judge):
    """Return the verdict of the smallest scenario found that breaks `rule`."""
    has_shrunk = True
    while has_shrunk:
        has_shrunk = False
        for simplify in (_fewer_events, _fewer_nodes, _fewer_oddities, _fewer_layers):
            tried = 0
            while runs and tried < len(candidates := list(simplify(verdict.scenario))):
                runs -= 1
                result = judge(_without_unused(candidates[tried]))
                if any(finding.rule == rule for finding in result.findings):
                    verdict, has_shrunk = result, True
                else:
                    tried += 1
    return verdict


def _without(items):
    """Yield `items` without each half, and then without each item."""
    for size in sorted({len(items) // 2, 1} - {0}, reverse=True):
        for at in reversed(range(0, len(items), size)):
            yield (*items[:at], *items[at + size :])


def _fewer_events(scenario):
    for events in _without(scenario.events):
        if any(isinstance(event, Pull) for event in events):
            yield replace(scenario, events=events)


def _fewer_nodes(scenario):
    busy = {getattr(event, "node", None) for event in scenario.events}
    for gone in reversed(range(len(scenario.nodes))):
        if gone not in busy:
            yield _without_node(scenario, gone)


def _without_node(scenario, gone):
    def renumber(numbers):
        return tuple(number - (number > gone) for number in numbers if number != gone)

    def update(event):
        if isinstance(event, Partition):
            return replace(event, nodes=renumber(event.nodes))
        return (
            event if getattr(event, "node", None) is None else replace(event, node=renumber([event.node])[0])
        )

    return replace(
        scenario,
        nodes=(*scenario.nodes[:gone], *scenario.nodes[gone + 1 :]),
        images=tuple(replace(image, held_by=renumber(image.held_by)) for image in scenario.images),
        events=tuple(map(update, scenario.events)),
    )


def _fewer_oddities(scenario):
    for settings in _without(scenario.settings):
        yield replace(scenario, settings=settings)
    if scenario.age > 5:
        yield replace(scenario, age=5)
    for group in ("nodes", "registries", "images"):
        items = getattr(scenario, group)
        for field in fields(items[0]) if items else ():
            if field.default is not MISSING and field.name not in {"host", "is_private"}:
                plain = tuple(replace(item, **{field.name: field.default}) for item in items)
                if plain != items:
                    yield replace(scenario, **{group: plain})


def _fewer_layers(scenario):
    images = [*scenario.images, *(one.image for one in scenario.events if isinstance(one, Push | Import))]
    for image in images:
        for layers in filter(None, _without(image.layers)):
            smaller = replace(image, layers=layers)
            yield replace(
                scenario,
                images=tuple(smaller if one == image else one for one in scenario.images),
                events=tuple(
                    replace(one, image=smaller) if getattr(one, "image", None) == image else one
                    for one in scenario.events
                ),
            )


def _without_unused(scenario):
    names = {event.name for event in scenario.events if isinstance(event, Pull)}
    return replace(scenario, images=tuple(one for one in scenario.images if one.name in names or one.held_by))
