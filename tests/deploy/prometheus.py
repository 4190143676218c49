"""A real Prometheus on loopback."""

import json
import urllib.error
import urllib.request
from contextlib import contextmanager, suppress
from urllib.parse import urlencode

import yaml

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


@contextmanager
def prometheus_with(lines, promtool, directory):
    """Run Prometheus with the samples of some OpenMetrics lines."""
    (directory / "samples").write_text("".join([*lines, "# EOF\n"]))
    done = promtool("tsdb", "create-blocks-from", "openmetrics", f"{directory}/samples", f"{directory}/data")
    assert done.returncode == 0, done.stderr
    with running_prometheus(directory, {}) as server:
        yield server
