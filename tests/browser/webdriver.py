"""A minimal WebDriver client."""

import base64
import http.client
import json
from pathlib import Path
from typing import Any

ARGUMENTS = [
    "--headless", "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run",
    "--disable-background-networking", "--disable-component-update", "--disable-sync",
    "--disable-dev-shm-usage",
]  # fmt: skip
TIMEOUT = 60.0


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

    def emulate(self, *, width: int, height: int = 900, is_dark: bool = False) -> None:
        """Emulate a screen size and colour scheme."""
        screen = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600}
        self._command("Emulation.setDeviceMetricsOverride", screen)
        scheme = {"name": "prefers-color-scheme", "value": "dark" if is_dark else "light"}
        self._command("Emulation.setEmulatedMedia", {"features": [scheme]})

    def console_messages(self) -> list[str]:
        """Return the console messages since the last call."""
        return [entry["message"] for entry in self._request(f"{self._session}/se/log", type="browser")]

    def save(self, path: Path) -> None:
        """Save a screenshot of the whole page."""
        wanted = {"captureBeyondViewport": True}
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
