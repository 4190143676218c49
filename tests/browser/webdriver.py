"""A minimal WebDriver client."""

import base64
import http.client
import json
import shutil
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from lab.absent import not_run
from lab.ports import free_port
from lab.process import wait_until

ARGUMENTS = [
    "--headless", "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run",
    "--disable-background-networking", "--disable-component-update", "--disable-sync",
    "--disable-dev-shm-usage", "--hide-scrollbars",
]  # fmt: skip
TIMEOUT = 60.0
TAB, ENTER = "\ue004", "\ue007"


class Browser:
    """One page of a Chromium that chromedriver started."""

    def __init__(self, port: int) -> None:
        self._port = port
        options = {"args": ARGUMENTS}
        wanted = {
            "browserName": "chrome",
            "goog:chromeOptions": options,
            "goog:loggingPrefs": {"browser": "ALL"},
        }
        self._session = (
            f"/session/{self._request('/session', capabilities={'alwaysMatch': wanted})['sessionId']}"
        )

    def open(self, url: str) -> None:
        self._request(f"{self._session}/url", url=url)

    def run(self, script: str) -> Any:
        """Run a JavaScript function body and return its result."""
        return self._request(f"{self._session}/execute/sync", script=script, args=[])

    def press(self, key: str) -> None:
        """Press a key, which goes to the element that has the focus."""
        strokes = [{"type": kind, "value": key} for kind in ("keyDown", "keyUp")]
        self._request(f"{self._session}/actions", actions=[{"type": "key", "id": "keys", "actions": strokes}])

    def text(self, id_: str) -> str:
        """Return the visible text of an element."""
        return str(self.run(f"return document.getElementById({id_!r}).innerText"))

    def type(self, id_: str, text: str) -> None:
        self.run(
            f"const box = document.getElementById({id_!r}); box.value = {text!r};"
            "box.dispatchEvent(new Event('input'))"
        )

    def emulate(self, *, width: int, height: int = 900, is_dark: bool = False) -> None:
        """Emulate a screen size and colour scheme."""
        screen = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600}
        self._command("Emulation.setDeviceMetricsOverride", screen)
        scheme = {"name": "prefers-color-scheme", "value": "dark" if is_dark else "light"}
        self._command("Emulation.setEmulatedMedia", {"features": [scheme]})

    def console_messages(self) -> list[str]:
        """Return the console messages since the last call."""
        return [entry["message"] for entry in self._request(f"{self._session}/se/log", type="browser")]

    def save(self, path: Path, *, above: str = "") -> None:
        """Save a screenshot of the whole page, or of the part above the element that a CSS selector names."""
        wanted: dict[str, Any] = {"captureBeyondViewport": True}
        if above:
            top = f"document.querySelector({above!r}).getBoundingClientRect().top + scrollY"
            width, height = self.run(f"return [innerWidth, Math.floor({top})]")
            wanted["clip"] = {"x": 0, "y": 0, "width": width, "height": height, "scale": 1}
        path.write_bytes(base64.b64decode(self._command("Page.captureScreenshot", wanted)["data"]))

    def quit(self) -> None:
        self._request(self._session, method="DELETE")

    def _command(self, name: str, params: dict[str, Any]) -> Any:
        return self._request(f"{self._session}/goog/cdp/execute", cmd=name, params=params)

    def _request(self, path: str, *, method: str = "POST", **body: Any) -> Any:
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=TIMEOUT)
        try:
            connection.request(method, path, json.dumps(body), {"Content-Type": "application/json"})
            value = json.loads(connection.getresponse().read())["value"]
        finally:
            connection.close()
        if isinstance(value, dict) and "error" in value:
            raise RuntimeError(value["message"])
        return value


@contextmanager
def chromium() -> Iterator[Browser]:
    """Run a Chromium in this thread's network namespace."""
    driver = shutil.which("chromedriver")
    if driver is None:
        not_run("chromedriver is not here: scripts/test browser installs it")
    port = free_port()
    process = subprocess.Popen([driver, f"--port={port}"], stdout=subprocess.DEVNULL)

    def listens() -> bool:
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/status", timeout=1):
                return True
        except OSError:
            return False

    try:
        wait_until(listens, what="chromedriver", timeout=TIMEOUT)
        page = Browser(port)
        try:
            yield page
        finally:
            page.quit()
    finally:
        process.terminate()
        process.wait()
