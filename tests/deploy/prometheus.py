"""A real Prometheus on loopback, and the dashboard's queries as Grafana would send them to it."""

import json
import re
import urllib.error
import urllib.request
from contextlib import contextmanager, suppress
from string import Template
from urllib.parse import urlencode

import yaml

from deploy.rendered import DASHBOARD
from lab.ports import free_port
from lab.process import Process, wait_until


class Prometheus:
    def __init__(self):
        self.address = f"127.0.0.1:{free_port()}"

    def get(self, path, query):
        url = f"http://{self.address}/api/v1/{path}?{urlencode(query)}"
        try:
            with urllib.request.urlopen(url, timeout=30) as response:
                return json.load(response)["data"]
        except urllib.error.HTTPError as error:
            with error:
                raise OSError(error.read().decode()) from None

    def is_ready(self):
        with suppress(OSError):
            return self.values("vector(1)") == [1]
        return False

    def values(self, expression, at=""):
        """Return the sorted values of an instant query, by default of the present."""
        found = self.get("query", {"query": expression, "time": at})["result"]
        return sorted(float(one["value"][1]) for one in found)

    def panels(self, at="", **chosen):
        """Return each panel's values. A variable that is not chosen is "All", or has its first option."""
        dashboard = json.loads(DASHBOARD.read_text())
        variables = {"__rate_interval": "5m", "__range": "1h"}
        for variable in dashboard["templating"]["list"]:
            if variable["type"] == "query":
                query = Template(variable["query"]["query"]).substitute(variables)
                series, label = re.fullmatch(r"label_values\((.+), (\w+)\)", query).groups()
                options = self.get(f"label/{label}/values", {"match[]": series}) or [""]
                every = variable.get("allValue", "|".join(options))
                variables[variable["name"]] = chosen.get(
                    variable["name"], every if variable["includeAll"] else options[0]
                )
        return {
            panel["title"]: [
                round(value, 3)
                for target in panel["targets"]
                for value in self.values(Template(target["expr"]).substitute(variables), at)
            ]
            for panel in dashboard["panels"]
        }


@contextmanager
def running_prometheus(directory, config):
    """Run Prometheus with the blocks in `directory`/data."""
    server, file = Prometheus(), directory / "prometheus.yaml"
    file.write_text(yaml.safe_dump(config))
    options = [
        f"--config.file={file}",
        f"--storage.tsdb.path={directory}/data",
        f"--web.listen-address={server.address}",
    ]
    process = Process(["prometheus", *options], log=directory / "prometheus.log")
    try:
        wait_until(server.is_ready, what="Prometheus", logs=[process.log], still_possible=process.is_running)
        yield server
    finally:
        process.kill()
