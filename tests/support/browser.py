"""A headless Chromium with one tab, controlled through the DevTools protocol."""

import asyncio
import base64
import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from importlib.resources import files
from itertools import count
from pathlib import Path
from typing import Any

import aiohttp

from target.testing.harness.processes import ChildProcess, free_port
from target.testing.harness.waiting import WaitTimeout, wait_until

DEADLINE_SECONDS = 90.0
_AXE_VIOLATIONS = "axe.run().then(found => found.violations.map(each => [each.id, each.nodes.map(node => node.html)]))"


class Browser:
    """The tab. Use it from one task at a time."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        self._socket = socket
        self._ids = count()

    async def call(self, method: str, **parameters: Any) -> Any:
        call_id = next(self._ids)
        await self._socket.send_json({"id": call_id, "method": method, "params": parameters})
        async with asyncio.timeout(DEADLINE_SECONDS):
            while (reply := await self._socket.receive_json()).get("id") != call_id:
                pass
        if "error" in reply:
            raise ConnectionError(reply["error"])  # for example, the page was replaced during the call
        return reply["result"]

    async def evaluate(self, expression: str) -> Any:
        reply = await self.call("Runtime.evaluate", expression=expression, awaitPromise=True, returnByValue=True)
        assert "exceptionDetails" not in reply, reply
        return reply["result"].get("value")

    async def read_text(self) -> str:
        """Return the visible text and the labels of images, with white space collapsed."""
        labels = "[...document.querySelectorAll('[role=img]')].map(each => each.ariaLabel).join(' ')"
        return " ".join((await self.evaluate(f"document.body?.innerText + ' ' + {labels}")).split())

    async def until_shown(self, selector: str, *phrases: str) -> None:
        """Wait until the page has all ``phrases`` at once, and an element that matches ``selector``."""

        async def is_shown() -> bool:
            text = await self.read_text()
            has_element = await self.evaluate(f"document.querySelector({selector!r}) !== null")
            return has_element and all(phrase in text for phrase in phrases)

        try:
            await wait_until(is_shown, within=DEADLINE_SECONDS, retry_on=(ConnectionError,))
        except WaitTimeout:
            raise AssertionError(f"the page lacks {selector} or one of {phrases}: {await self.read_text()}") from None

    async def emulate(self, width: int, scheme: str = "light") -> None:
        """Set the width of the window in pixels, and the colour scheme."""
        await self.call(
            "Emulation.setDeviceMetricsOverride", width=width, height=600, deviceScaleFactor=1, mobile=False
        )
        await self.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])

    async def find_accessibility_violations(self) -> list[Any]:
        if not await self.evaluate("'axe' in window"):
            await self.evaluate(files("axe_core_python").joinpath("axe.min.js").read_text() + ";0")
        violations: list[Any] = await self.evaluate(_AXE_VIOLATIONS)
        return violations

    async def take_screenshot(self) -> bytes:
        """Return the whole page as a PNG image."""
        clip = (await self.call("Page.getLayoutMetrics"))["cssContentSize"] | {"scale": 1}
        return base64.b64decode(
            (await self.call("Page.captureScreenshot", captureBeyondViewport=True, clip=clip))["data"]
        )


@asynccontextmanager
async def open_browser(chromium: str, directory: Path) -> AsyncIterator[Browser]:
    port = free_port()
    options = (
        "--headless",
        "--no-sandbox",
        "--disable-gpu",
        "--disable-dev-shm-usage",
        "--no-proxy-server",
        "--hide-scrollbars",
    )
    command = [chromium, *options, f"--remote-debugging-port={port}", f"--user-data-dir={directory}/profile"]
    process = await ChildProcess.start("chromium", [*command, "about:blank"], directory)
    try:
        async with aiohttp.ClientSession() as client:
            tabs: list[Any] = []

            async def has_tab() -> bool:
                async with client.get(f"http://127.0.0.1:{port}/json") as response:
                    tabs.extend(tab for tab in await response.json() if tab["type"] == "page")
                return bool(tabs)

            await wait_until(has_tab, within=DEADLINE_SECONDS, what="Chromium", retry_on=(aiohttp.ClientError,))
            async with client.ws_connect(tabs[0]["webSocketDebuggerUrl"], max_msg_size=0) as socket:
                yield Browser(socket)
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)  # with its renderers
        await process.kill()
