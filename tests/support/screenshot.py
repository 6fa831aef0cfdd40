"""``scripts/screenshot``: the manual's pictures of the web UI and of ``pairvol status``, taken from real sites."""

import argparse
import asyncio
import io
import re
import shutil
import sys
from contextlib import AsyncExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from rich.console import Console
from rich.text import Text

from scripts.benchmark.programs import Programs
from scripts.benchmark.rows import KIB, MIB, Load
from storage_model.errors import PairvolError, UserError
from storage_model.standards.scsi_task import ScsiStatus
from target.api.protocol import JsonObject
from target.demo.disk import DemoDisk, format_outcome
from target.testing.harness.arrays import Shim
from target.testing.harness.processes import ROOT, free_port, running
from tests.support.browser import open_browser
from tests.support.managed_sites import TIMEOUT_SECONDS, ManagedSite, ManagedSites
from tests.support.terminal import run_on_terminal

WIDTH_PIXELS = 1200
TERMINAL_COLUMNS = 104
DEFENCE_INTERVAL_SECONDS = 3.0
_SHOT_SECONDS = 5.0
"""The time for which the load continues, so that the picture has current rates."""
_PATH_ISID = bytes((0x80, 0, 0, 0, 0, 0x7F))
_HIDE_EVENTS = "document.querySelector('#events').closest('section').hidden = true"


class Workload(NamedTuple):
    """The load that the host at ``site`` puts on a volume. Its span is filled with data beforehand."""

    site: str
    volume: str
    load: Load


VOLUMES: dict[str, JsonObject] = {
    "db": {"size": "512M", "mode": "active/active", "group": "shop"},
    "db-log": {"size": "128M", "mode": "active/active", "group": "shop"},
    "quorum": {"size": "16M", "mode": "active/passive", "quorum": True},
}
WORKLOADS = (
    Workload("berlin", "db", Load(write_percent=30, length=8 * KIB, depth=8, span=192 * MIB)),
    Workload("berlin", "db-log", Load(write_percent=100, depth=1, span=32 * MIB, is_sequential=True, is_flushed=True)),
    Workload("paris", "db", Load(length=8 * KIB, depth=2, span=192 * MIB)),
)


def name_load_generator(site: str) -> str:
    return f"iqn.1993-08.org.debian:{site}-node"


def name_host(site: str) -> str:
    """Return the initiator name of the site's host, which is that of the load generator's first session."""
    return f"{name_load_generator(site)}-0"


class Scene:
    """The volumes, the hosts and the vault of ``sites``, which ``cleanup`` stops. Methods raise PairvolError."""

    def __init__(self, sites: ManagedSites, cleanup: AsyncExitStack) -> None:
        self._sites = sites
        self._cleanup = cleanup
        self._volumes: dict[str, JsonObject] = {}

    async def add_volumes(self) -> None:
        for name, settings in VOLUMES.items():
            self._volumes[name] = await self._sites.berlin.manage("volume add", name=name, **settings)
        await self._sites.berlin.manage("pair wait", name="shop", state="protected", timeout=TIMEOUT_SECONDS)

    async def add_host(self, site: str) -> DemoDisk:
        """Give all volumes to the host at ``site``, start its shim, and return its quorum disk."""
        name = name_host(site)
        host = await self._sites[site].manage(
            "host add", name=name, volumes=list(VOLUMES), near=site, chap=False, force=True
        )
        shim = Shim(self._sites.directory, host["shim"]["token"], "--listen=127.0.0.1:0", name=f"{site}-shim")
        await self._cleanup.enter_async_context(running(shim))
        for array in (self._sites.berlin, self._sites.paris):
            await self._open_path(name, array)
        session = await shim.connect(name)
        self._cleanup.callback(session.close)
        return DemoDisk(session, self._volumes["quorum"]["lun"])

    async def _open_path(self, host: str, array: ManagedSite) -> None:
        """Log in and probe the volumes as multipath does. Health warns of a host with paths to only one site."""
        session = await array.connect(host, _PATH_ISID)
        self._cleanup.callback(session.close)
        for name in ("db", "db-log"):
            await DemoDisk(session, self._volumes[name]["lun"]).read(0)

    async def fill_volumes(self) -> None:
        for work in WORKLOADS:
            if work.load.write_percent:
                await self._get_programs(work).sweep(self._get_url(work), work.load.span, is_write=True)

    async def back_up(self) -> None:
        """Start a vault, and wait for its first recovery point."""
        vault = ManagedSite(self._sites.directory, "oslo")
        token = vault.init_vault(None)
        await self._cleanup.enter_async_context(running(vault))
        await self._sites.berlin.manage("backup add", name="shop", token=token, every="15min")
        await self._sites.berlin.manage("backup run", name="shop")

    async def apply(self, work: Workload, seconds: float) -> None:
        await self._get_programs(work).run(self._get_url(work), work.load, seconds=seconds)

    def _get_programs(self, work: Workload) -> Programs:
        return Programs(self._sites.directory, name_load_generator(work.site))

    def _get_url(self, work: Workload) -> str:
        (url,) = (each["urls"][0] for each in self._volumes[work.volume]["sites"] if each["site"] == work.site)
        return str(url)


async def defend(quorum_disk: DemoDisk, seconds: float) -> None:
    """Win the quorum disk, and keep it for ``seconds``. Raises PairvolError."""
    for _ in range(round(seconds / DEFENCE_INTERVAL_SECONDS)):
        if (outcome := await quorum_disk.reserve()).status != ScsiStatus.GOOD:
            raise PairvolError(f"RESERVE of the quorum disk failed with {format_outcome(outcome)}")
        await asyncio.sleep(DEFENCE_INTERVAL_SECONDS)


async def take_screenshot(directory: Path, seconds: float) -> bytes:
    """Return a PNG image of berlin's web UI after ``seconds`` of load. Raises PairvolError."""
    chromium = shutil.which("chromium")
    if chromium is None:
        raise UserError("chromium is missing", fix="apt-get install chromium")
    await Programs.build(directory)
    async with AsyncExitStack() as cleanup:
        browser = await cleanup.enter_async_context(open_browser(chromium, directory))
        await browser.emulate(WIDTH_PIXELS)
        sites = await cleanup.enter_async_context(ManagedSites(directory))
        scene = Scene(sites, cleanup)
        await scene.add_volumes()
        quorum_disk = await scene.add_host("berlin")
        await scene.add_host("paris")
        await scene.fill_volumes()
        await scene.back_up()
        address = f"127.0.0.1:{free_port()}"
        await sites.berlin.manage("site set --http", address=address)  # only now, so that the plots omit the setup
        async with asyncio.TaskGroup() as hosts:
            hosts.create_task(defend(quorum_disk, seconds + _SHOT_SECONDS))
            for work in WORKLOADS:
                hosts.create_task(scene.apply(work, seconds + _SHOT_SECONDS))
            await asyncio.sleep(seconds)
            await browser.call("Page.navigate", url=f"http://{address}/")
            await browser.until_shown("body:has(#health.good) #volumes .rates", "owned by", "oslo", "free of")
            await browser.evaluate(_HIDE_EVENTS)
            return await browser.take_screenshot()


async def draw_status(directory: Path) -> bytes:
    """Return an SVG image of ``pairvol status`` at berlin. Raises PairvolError."""
    async with ManagedSites(directory) as sites, AsyncExitStack() as cleanup:
        scene = Scene(sites, cleanup)
        await scene.add_volumes()
        quorum_disk = await scene.add_host("berlin")
        await scene.add_host("paris")
        await scene.back_up()
        await defend(quorum_disk, 2 * DEFENCE_INTERVAL_SECONDS)
        output = await asyncio.to_thread(run_on_terminal, TERMINAL_COLUMNS, "-a", str(sites.berlin.state), "status")

    console = Console(file=io.StringIO(), record=True, width=TERMINAL_COLUMNS)
    console.print(Text.from_ansi(f"$ pairvol status\n{output.rstrip()}"))
    image = console.export_svg(title="berlin", unique_id="status")
    image = re.sub(r"@font-face \{.*?\}", "", image, flags=re.DOTALL)  # the pages load nothing from the network
    return re.sub(r"\s+\n", "\n", image).encode()


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="scripts/screenshot",
        description="Retake the manual's picture of the web UI. The machine should be idle, or the latencies are high.",
    )
    parser.add_argument("--seconds", type=float, default=133, help="duration of the load (default: %(default)s)")
    parser.add_argument("--status", action="store_true", help="retake the picture of pairvol status instead")
    parser.add_argument("--output", type=Path, metavar="FILE")
    arguments = parser.parse_args()
    output = arguments.output or ROOT / "target/docs" / ("status.svg" if arguments.status else "web-ui.png")

    with TemporaryDirectory() as name:
        directory = Path(name)
        picture = draw_status(directory) if arguments.status else take_screenshot(directory, arguments.seconds)
        try:
            output.write_bytes(asyncio.run(picture))
        except PairvolError as error:
            sys.exit(f"scripts/screenshot: {error}")


if __name__ == "__main__":
    main()
