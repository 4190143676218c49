"""Draws docs/benchmark.svg from the results of `rollouts` and `herds`."""

from collections.abc import Iterator, Sequence

from benchmarks.harness import ROOT
from benchmarks.saved import Results

CHART = ROOT / "docs" / "benchmark.svg"
TITLE = "Four nodes pull a new image. Each panel has its own scale, and shorter is better."
CONTESTANTS = {"no_mirror": "no mirror", "spegel": "Spegel", "ours": "spegel-gossip"}
PANELS = (
    ("Copies from the registry", "rollouts", "slow", "cold, copies", ""),
    ("Time, slow registry", "rollouts", "slow", "cold, seconds", " s"),
    ("Time, fast registry", "herds", "four", "seconds", " s"),
)
"""Each panel's heading, benchmark, case, figure and unit."""

# An image cannot know the page's theme, so each colour has a contrast of over 4 on both white and black.
GREY, BLUE = "#737b85", "#2f76e4"
WIDTH, HEIGHT, LABEL_WIDTH, PANEL_WIDTH, LONGEST_BAR = 700, 136, 112, 200, 130
ROW_BASELINES = (46, 70, 94)
ROW_COLOURS = (GREY, GREY, BLUE)


def render() -> str:
    results = Results()
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{HEIGHT}" '
        f'viewBox="0 0 {WIDTH} {HEIGHT}" role="img" font-family="sans-serif" font-size="14" fill="{GREY}">',
        f"<title>{TITLE}</title>",
        f'<text y="{HEIGHT - 10}" font-size="13">{TITLE}</text>',
    ]
    for label, y, colour in zip(CONTESTANTS.values(), ROW_BASELINES, ROW_COLOURS, strict=True):
        lines.append(f'<text y="{y}" fill="{colour}">{label}</text>')
    for number, (heading, benchmark, case, figure, unit) in enumerate(PANELS):
        values = [results.median(benchmark, f"{case}-{name}", figure) for name in CONTESTANTS]
        lines += _panel(LABEL_WIDTH + number * PANEL_WIDTH, heading, unit, values)
    return "\n".join([*lines, "</svg>\n"])


def _panel(x: int, heading: str, unit: str, values: Sequence[float]) -> Iterator[str]:
    yield f'<text x="{x}" y="18" font-size="13" font-weight="bold">{heading}</text>'
    for value, y, colour in zip(values, ROW_BASELINES, ROW_COLOURS, strict=True):
        length = round(LONGEST_BAR * value / max(values))
        yield f'<rect x="{x}" y="{y - 13}" width="{length}" height="16" rx="2" fill="{colour}"/>'
        yield f'<text x="{x + length + 6}" y="{y}" fill="{colour}">{value:.1f}{unit}</text>'
