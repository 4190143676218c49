"""Draws docs/benchmark.svg from the results of `rollouts`."""

from collections.abc import Iterator, Sequence

from benchmarks.harness import ROOT
from benchmarks.saved import Results

CHART = ROOT / "docs" / "benchmark.svg"
TITLE = "Four nodes on 50 Mbit/s links pull a new image of 80 MB. Shorter is better."
CONTESTANTS = {"no_mirror": "no mirror", "spegel": "Spegel", "ours": "spegel-gossip"}
PANELS = (
    ("Copies from the registry", "slow", "cold, copies", ""),
    ("Time, slow registry", "slow", "cold, seconds", " s"),
    ("Time, fast registry", "fast", "cold, seconds", " s"),
)
"""Each panel's heading, part, figure and unit. Panels with the same unit share a scale."""

# An image cannot know the page's theme, so each colour has a contrast of over 4 on both white and black.
GREY, BLUE = "#737b85", "#2f76e4"
WIDTH, HEIGHT, LABEL_WIDTH, PANEL_WIDTH, LONGEST_BAR = 700, 136, 112, 200, 130
ROW_BASELINES = (46, 70, 94)
ROW_COLOURS = (GREY, GREY, BLUE)


def render() -> str:
    results = Results()
    panels = [
        (heading, unit, [results.median("rollouts", f"{part}-{name}", figure) for name in CONTESTANTS])
        for heading, part, figure, unit in PANELS
    ]
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{HEIGHT}" '
        f'viewBox="0 0 {WIDTH} {HEIGHT}" role="img" font-family="sans-serif" font-size="14" fill="{GREY}">',
        f"<title>{TITLE}</title>",
        f'<text y="{HEIGHT - 10}" font-size="13">{TITLE}</text>',
    ]
    for label, y, colour in zip(CONTESTANTS.values(), ROW_BASELINES, ROW_COLOURS, strict=True):
        lines.append(f'<text y="{y}" fill="{colour}">{label}</text>')
    for number, (heading, unit, values) in enumerate(panels):
        largest = max(max(others) for _, other_unit, others in panels if other_unit == unit)
        lines += _panel(LABEL_WIDTH + number * PANEL_WIDTH, heading, unit, values, largest)
    return "\n".join([*lines, "</svg>\n"])


def _panel(x: int, heading: str, unit: str, values: Sequence[float], largest: float) -> Iterator[str]:
    yield f'<text x="{x}" y="18" font-size="13" font-weight="bold">{heading}</text>'
    for value, y, colour in zip(values, ROW_BASELINES, ROW_COLOURS, strict=True):
        length = round(LONGEST_BAR * value / largest)
        yield f'<rect x="{x}" y="{y - 13}" width="{length}" height="16" rx="2" fill="{colour}"/>'
        yield f'<text x="{x + length + 6}" y="{y}" fill="{colour}">{value:.1f}{unit}</text>'
