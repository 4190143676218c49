"""A model of Grafana, which sends the dashboard's queries to a real Prometheus and colours the tiles.

It follows Grafana's source, including the defaults that apply where the dashboard is silent.
"""

import json
import math
import re
from string import Template

from deploy.rendered import DASHBOARD

DATA_SOURCE_INTERVAL = 15
"""Grafana's default for the scrape interval of a data source, in seconds."""

PIXELS_PER_COLUMN = 75
DEFAULT_THRESHOLDS = {"steps": [{"color": "green", "value": None}, {"color": "red", "value": 80}]}
SECONDS = {"s": 1, "m": 60, "h": 3600, "d": 86400}
DURATION = re.compile(r"(?<=[\[: ])(\d+[smhd])\b")
"""A window, a subquery's step or an offset in a query."""


def seconds(duration):
    return int(duration[:-1]) * SECONDS[duration[-1]]


def top_level():
    """Return the rows, and the panels that are not in a collapsed row."""
    return json.loads(DASHBOARD.read_text())["panels"]


def panels():
    return [panel for one in top_level() for panel in one.get("panels", [one])]


class Grafana:
    """The dashboard for the time range `span` that ends at `end`.

    A variable that is not chosen is "All", or has its first option. `speed` shortens every duration in the
    queries, for a Prometheus that scrapes that much more often.
    """

    def __init__(self, prometheus, end, *, span="1h", speed=1, **chosen):
        self._prometheus = prometheus
        self._end, self._span, self._speed = end, seconds(span), speed
        self._panels = {panel["title"]: panel for panel in panels()}
        self._variables = {"__range": f"{self._span}s", "__range_s": self._span / speed}
        for variable in json.loads(DASHBOARD.read_text())["templating"]["list"]:
            if variable["type"] == "query":
                self._variables[variable["name"]] = chosen.get(variable["name"]) or self._default(variable)

    def first_row(self):
        return {title: self.tile(title) for title, panel in self._panels.items() if not panel["gridPos"]["y"]}

    def tile(self, title):
        (shown,) = self.tiles(title).values()
        return shown

    def tiles(self, title):
        """Return the text or number, and the colour, of each value of a stat panel. "text" is neutral."""
        panel = self._panels[title]
        (reducer,) = panel["options"]["reduceOptions"]["calcs"]
        shown = {}
        for legend, points in self.lines(title):
            values = [one for one in points.values() if reducer == "last" or not math.isnan(one)]
            shown[legend] = _display(panel["fieldConfig"]["defaults"], values[-1] if values else None)
        return shown or {"": _display(panel["fieldConfig"]["defaults"], None)}

    def lines(self, title):
        """Return the legend of each of a panel's series, with the series' values by time."""
        panel = self._panels[title]
        return [
            (_legend(target["legendFormat"], series["metric"]), _points(series))
            for target in panel["targets"]
            for series in self._query(panel, target)
        ]

    def latest(self, title):
        """Return the sorted last values of a panel's series."""
        return sorted(round(points[max(points)], 3) for _, points in self.lines(title))

    def _default(self, variable):
        query = Template(variable["query"]["query"]).substitute(self._variables)
        series, label = re.fullmatch(r"label_values\((.+), (\w+)\)", query).groups()
        options = self._prometheus.get(f"label/{label}/values", {"match[]": series}) or [""]
        return "|".join(options) if variable["includeAll"] else options[0]

    def _query(self, panel, target):
        least = seconds(target.get("interval", f"{DATA_SOURCE_INTERVAL}s"))
        step = least * math.ceil(self._span / (panel["gridPos"]["w"] * PIXELS_PER_COLUMN) / least)
        window = f"{max(step + least, 4 * least)}s"
        query = Template(target["expr"]).substitute(self._variables, __rate_interval=window)
        query = DURATION.sub(lambda match: f"{seconds(match[1]) * 1000 // self._speed}ms", query)
        if target.get("instant"):
            return self._prometheus.get("query", {"query": query, "time": self._end})["result"]
        start = self._end - self._span // step * step / self._speed
        times = {"start": start, "end": self._end, "step": step / self._speed}
        return self._prometheus.get("query_range", {"query": query, **times})["result"]


def _legend(template, labels):
    return re.sub(r"{{(\w+)}}", lambda match: labels.get(match[1], ""), template)


def _points(series):
    return {at: float(value) for at, value in series.get("values") or [series["value"]]}


def _display(config, value):
    base, *steps = config.get("thresholds", DEFAULT_THRESHOLDS)["steps"]
    if value is None:
        return config.get("noValue", "No data"), base["color"]
    for mapping in config.get("mappings", []):
        if result := mapping["options"].get(f"{value:g}"):
            return result["text"], result["color"]
    reached = [base, *(step for step in steps if value >= step["value"])]
    return round(value, 3), reached[-1]["color"]
