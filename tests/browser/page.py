"""Reads and operates the status page."""

import json
from typing import Any

from browser.webdriver import Browser

ROWS = """
const rollout = [...document.querySelectorAll(".rollout")]
  .find((one) => one.querySelector("h3")?.textContent === %s);
return [...rollout?.querySelectorAll(".row") ?? []].map((row) => ({
  label: row.children[0].textContent,
  sources: [...row.querySelectorAll(".bar i")].map((part) => part.title),
  filled: [...row.querySelectorAll(".bar i")].reduce((sum, part) => sum + parseFloat(part.style.width), 0),
  note: row.children[1].textContent,
  progress: row.children[2].textContent,
}));
"""


def pull_rows(browser: Browser, image: str) -> list[dict[str, Any]]:
    """Return each node's row. `sources` are the parts of its bar, which is `filled` per cent full."""
    return list(browser.run(ROWS % json.dumps(image)))


def rollout_titles(browser: Browser) -> list[str]:
    return list(browser.run('return [...document.querySelectorAll(".rollout h3")].map(one => one.innerText)'))


def find_holders(browser: Browser, key: str) -> None:
    browser.type("key", key)
    browser.run("document.getElementById('lookup').requestSubmit()")
