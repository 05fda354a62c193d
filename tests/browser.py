"""Controls a real browser by the WebDriver standard (https://www.w3.org/TR/webdriver2/), with JSON over HTTP.

The page itself does the waiting: a script checks the condition again after each change of the page. The browser can
resolve only this machine's name, so a page that loads anything from elsewhere does not work.
"""

from __future__ import annotations

import base64
import json
import re
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

from tests.conftest import find_program

__all__ = ["FAINT_TEXTS", "Browser", "browser"]

_ELEMENT = "element-6066-11e4-a52e-4f735466cecf"
#: The sandbox is off because tests may run as root. They open only our own page.
_ARGUMENTS = (
    "--headless=new", "--no-sandbox", "--disable-dev-shm-usage", "--disable-gpu", "--hide-scrollbars", "--no-first-run",
    "--no-proxy-server", "--disable-background-networking", "--disable-component-update", "--disable-sync",
    "--disable-extensions",
    "--host-resolver-rules=MAP * ~NOTFOUND , EXCLUDE 127.0.0.1",
)  # fmt: skip
#: Calls back once the given function body returns a true value, and checks again after each change of the page.
_UNTIL = """
const [body, done] = arguments, holds = new Function(body);
const look = () => { const found = holds(); if (found) { watcher.disconnect(); done(found); } };
const watcher = new MutationObserver(look);
watcher.observe(document, {subtree: true, childList: true, characterData: true, attributes: true});
look();
"""

#: Every visible text whose contrast to its background is less than 4.5 (WCAG 2, 1.4.3), as [text, contrast].
FAINT_TEXTS = """
const parts = (colour) => colour.match(/[\\d.]+/g).map(Number);
const light = (colour) => {
  const [r, g, b] = parts(colour).map((v) => v / 255)
    .map((v) => v <= 0.04045 ? v / 12.92 : ((v + 0.055) / 1.055) ** 2.4);
  return 0.2126 * r + 0.7152 * g + 0.0722 * b;
};
const ground = (element) => {
  for (let at = element; at; at = at.parentElement) {
    const colour = getComputedStyle(at).backgroundColor;
    if ((parts(colour)[3] ?? 1) === 1) return colour;
  }
  return 'rgb(255, 255, 255)';
};
return [...document.body.querySelectorAll('*')]
  .filter((e) => e.checkVisibility() && [...e.childNodes].some((n) => n.nodeType === 3 && n.data.trim()))
  .map((e) => {
    const [low, high] = [light(getComputedStyle(e).color), light(ground(e))].sort((a, b) => a - b);
    return [e.textContent, (high + 0.05) / (low + 0.05)];
  })
  .filter(([, contrast]) => contrast < 4.5);
"""


class Browser:
    """One browser window. ``call`` sends a command of the protocol, and the other methods are for tests."""

    def __init__(self, port: int) -> None:
        self._open = build_opener(ProxyHandler({})).open
        self._base = f"http://127.0.0.1:{port}/session"

    def begin(self, folder: Path, size: tuple[int, int]) -> None:
        """Start the browser with its profile in this folder."""
        arguments = [*_ARGUMENTS, f"--user-data-dir={folder}", f"--window-size={size[0]},{size[1]}"]
        options = {"binary": find_program("chromium"), "args": arguments}
        wanted = {
            "goog:chromeOptions": options,
            "goog:loggingPrefs": {"browser": "ALL"},
            "timeouts": {"script": 60_000},
        }
        found = self.call("POST", "", {"capabilities": {"alwaysMatch": wanted}})
        self._base += f"/{found['sessionId']}"

    def call(self, method: str, path: str, body: dict[str, Any] | None = None) -> Any:
        """Send one command. Raises AssertionError with the browser's message if it fails."""
        data = json.dumps(body).encode() if body is not None else None
        request = Request(self._base + path, data, {"Content-Type": "application/json"}, method=method)
        try:
            with self._open(request, timeout=90) as answer:
                return json.load(answer)["value"]
        except HTTPError as error:
            raise AssertionError(json.load(error)["value"]["message"]) from None

    def open(self, address: str) -> None:
        """Load a page."""
        self.call("POST", "/url", {"url": address})

    def run(self, script: str, *arguments: object) -> Any:
        """Run a function body in the page, and return its result."""
        return self.call("POST", "/execute/sync", {"script": script, "args": arguments})

    def until(self, body: str) -> Any:
        """Wait until a function body returns a true value in the page, and return that value. The timeout is a
        minute."""
        try:
            return self.call("POST", "/execute/async", {"script": _UNTIL, "args": [body]})
        except AssertionError as error:
            page = self.run("return document.body.innerText")
            raise AssertionError(f"{error}\nwaited for: {body}\nthe page says:\n{page}\n{self.complaints()}") from None

    def click(self, selector: str) -> None:
        """Click an element as a person does: it must be visible and not covered."""
        element = self.call("POST", "/element", {"using": "css selector", "value": selector})[_ELEMENT]
        self.call("POST", f"/element/{element}/click", {})

    def prefer(self, scheme: str) -> None:
        """Set the system's preferred colour scheme, ``light`` or ``dark``."""
        features = [{"name": "prefers-color-scheme", "value": scheme}]
        command = {"cmd": "Emulation.setEmulatedMedia", "params": {"features": features}}
        self.call("POST", "/goog/cdp/execute", command)

    def resize(self, width: int, height: int) -> None:
        """Set the size of the visible part of the page."""
        metrics = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.call("POST", "/goog/cdp/execute", {"cmd": "Emulation.setDeviceMetricsOverride", "params": metrics})

    def picture(self) -> bytes:
        """A screenshot of the window as PNG."""
        return base64.b64decode(self.call("GET", "/screenshot"))

    def complaints(self) -> Sequence[str]:
        """New messages in the browser's console since the last call: errors, and violations of the content security
        policy. The browser's own start page is left out, which reports a slow network on a busy machine."""
        messages = [entry["message"] for entry in self.call("POST", "/se/log", {"type": "browser"})]
        return [message for message in messages if not message.startswith("chrome://")]


@contextmanager
def browser(folder: Path, *, size: tuple[int, int] = (1200, 900)) -> Iterator[Browser]:
    """A browser that ends with the test. Its profile is in this folder."""
    program = find_program("chromedriver")
    assert program is not None
    driver = subprocess.Popen([program, "--port=0"], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
    try:
        assert driver.stdout is not None
        port = next(found[1] for line in driver.stdout if (found := re.search(r"successfully on port (\d+)", line)))
        made = Browser(int(port))
        made.begin(folder, size)
        try:
            yield made
        finally:
            made.call("DELETE", "")
    finally:
        driver.terminate()
        driver.communicate()
