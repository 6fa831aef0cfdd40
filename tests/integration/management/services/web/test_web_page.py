"""The web UI in Chromium, which stays open while real arrays fail and recover.

With ``PAIRVOL_SCREENSHOTS=DIR`` in the environment, the tests save a screenshot of each situation in that directory.
"""

import asyncio
import os
import re
import signal
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.named_commands import build_command
from storage_model.options.address import Address
from storage_model.protocol.pair_cdb import ADMIN_INITIATOR_NAME, name_shim
from storage_model.standards.scsi_task import TaskFunction
from target.management.services.web.load_history import SAMPLE_SECONDS
from target.testing.harness.arrays import ArrayProgram
from target.testing.harness.processes import free_port, running
from target.testing.harness.waiting import wait_until
from tests.support.backups import RARELY, find_volume, scribble
from tests.support.browser import DEADLINE_SECONDS, Browser, open_browser
from tests.support.cdbs import RESERVE_6, write_cdb
from tests.support.managed_sites import TIMEOUT_SECONDS, ManagedSite, ManagedSites
from tests.support.management import manage
from tests.support.quorum_sites import QUORUM_LUN, quorum_sites, send
from tests.system.linux.network import Namespace

VIEWS = {"wide": (1200, "light"), "narrow": (360, "dark")}
NARROW_SITUATIONS = "witness-down", "no-service", "copy", "snapshots", "nodes", "hosts"
"""Without screenshots, each situation is checked in only one view, because axe-core takes a second."""
_CUT_OFF_TABLES = """[...document.querySelectorAll(".scroll")]
    .filter(box => box.scrollWidth > box.clientWidth).map(box => box.firstElementChild.id)"""
_HEIGHTS = "[...document.querySelectorAll('#volume-plots path.second')].map(path => path.getBBox().y)"


@pytest.fixture
async def browser(tmp_path: Path, require_tool: Callable[[str], str]) -> AsyncIterator[Browser]:
    async with open_browser(require_tool("chromium"), tmp_path) as opened:
        yield opened


async def check_page(browser: Browser, situation: str, colour: str, *phrases: str) -> None:
    """Wait for the headline's colour and the phrases. Then check the accessibility and the width of the page."""
    await browser.until_shown(f"#health.{colour}", *phrases)
    directory = os.environ.get("PAIRVOL_SCREENSHOTS")
    for view in VIEWS if directory else ["narrow" if situation in NARROW_SITUATIONS else "wide"]:
        width, scheme = VIEWS[view]
        await browser.emulate(width, scheme)
        if directory:
            image = await browser.take_screenshot()
            await asyncio.to_thread(Path(directory, f"{situation}-{view}.png").write_bytes, image)
        assert await browser.find_accessibility_violations() == [], (situation, view)
        assert await browser.evaluate("document.documentElement.scrollWidth") <= width, (situation, view)
        assert await browser.evaluate(_CUT_OFF_TABLES) == [], (situation, view)


async def add_and_log_in(site: ManagedSite, name: str, volumes: list[str]) -> IscsiSession:
    host = await site.add_host(name, volumes)
    return await IscsiSession.connect(*site.address, site.iqn, host.iqn, timeout=TIMEOUT_SECONDS, chap=host.chap)


@pytest.mark.slow
async def test_page_follows_the_loss_of_the_witness_and_of_a_site(tmp_path: Path, browser: Browser) -> None:
    async with ManagedSites(tmp_path) as sites:
        berlin = sites.berlin
        paris = sites.paris
        witness = sites.witness
        address = f"127.0.0.1:{free_port()}"
        await paris.manage("site set --http", address=address)
        await sites.add_pair("db", "64MiB", mode="active/active", group="shop")
        await sites.add_pair("db-log", "16MiB", mode="active/active", group="shop")
        await paris.manage("volume add", name="archive", size="32MiB", mode="active/passive")
        hosts = [await add_and_log_in(berlin, "node1", ["shop"]), await add_and_log_in(paris, "node2", ["archive"])]
        await browser.call("Page.navigate", url=f"http://{address}/")
        paths = "Witness from berlin: connected", "Witness from paris: connected"
        phrases = "HEALTHY", "active/active", "node1", "iB free of", "berlin info volume add db"
        await check_page(browser, "healthy", "good", *phrases, *paths)

        await witness.kill()
        await check_page(browser, "witness-down", "warning", "from berlin: unusable", "not protected", "-> AT RISK")
        await witness.start()
        await browser.until_shown("#health.good", "in sync, protected", *paths)

        await berlin.kill()
        await check_page(
            browser, "failover", "warning", "No answer since", "Ready for hosts: 3 of 3", "won the tiebreak"
        )
        await berlin.start()
        await browser.until_shown("#health.good", "link is up", "in sync, protected", *paths)

        berlin.process.send_signal(signal.SIGKILL)  # at once, or the arrays might choose another arbiter
        await witness.kill()
        await check_page(browser, "no-service", "bad", "NO SERVICE at paris", "pairvol pair takeover shop")

        await paris.kill()
        await check_page(browser, "no-connection", "bad", "NO CONNECTION to paris", "out of date")
        for host in hosts:
            host.close()


@pytest.mark.slow
async def test_page_and_metrics_show_whether_a_node_could_take_over(tmp_path: Path, browser: Browser) -> None:
    async with quorum_sites(tmp_path) as cluster:
        address = f"127.0.0.1:{free_port()}"
        await cluster.run(f"site set --http {address}")
        owner = await cluster.add_host("node1", "berlin")
        standby = await cluster.add_host("node2", "paris")
        await send(await owner.log_in(), RESERVE_6)
        metrics = "fetch('metrics').then(response => response.text())"
        sample = f'pairvol_node_can_take_over{{group="quorum",node="{standby.iqn}"}}'

        await browser.call("Page.navigate", url=f"http://{address}/")
        await check_page(browser, "nodes", "warning", "Cluster nodes", "Storage ready", "no: it is not logged in")
        assert f"{sample} 0.0" in await browser.evaluate(metrics)

        challenger = await standby.log_in()
        await browser.until_shown("#health.good", "standby yes", "owned by node1")
        assert f"{sample} 1.0" in await browser.evaluate(metrics)

        await challenger.task_management(TaskFunction.LOGICAL_UNIT_RESET, QUORUM_LUN, timeout=TIMEOUT_SECONDS)
        await browser.until_shown("#volumes", "the next RESERVE wins; only node1 may still write")
        assert not re.search("no owner|owned by", await browser.evaluate("volumes.innerText"))


@pytest.mark.slow
async def test_page_shows_a_copy_among_fifty_volumes(tmp_path: Path, browser: Browser) -> None:
    address = f"127.0.0.1:{free_port()}"
    (image := tmp_path / "db.img").write_bytes(b"x" * (128 << 20))
    async with ManagedSites(tmp_path, has_witness=False) as sites:
        berlin = sites.berlin
        await berlin.manage("site set --http", address=address)
        await berlin.manage("volume add", name="db", file=str(image), mode="local")
        for lun in range(1, 50):
            await berlin.manage("volume add", name=f"vm-{lun}", size="4MiB", mode="local")
        slowly = {"copy_rate": "1MiB"}
        copy = asyncio.create_task(berlin.manage("volume set", name="db", mode="active/passive", tuning=slowly))
        await browser.call("Page.navigate", url=f"http://{address}/")
        await check_page(browser, "copy", "warning", "AT RISK", "copying", "active/passive", "vm-49")
        copy.cancel()


@pytest.mark.slow
async def test_page_shows_the_space_and_the_load_of_a_volume_and_the_link(tmp_path: Path, browser: Browser) -> None:
    address = free_port()
    async with ManagedSites(tmp_path, has_witness=False) as sites:
        await sites.berlin.manage("site set --http", address=f"127.0.0.1:{address}")
        await sites.add_pair("db", "64MiB")
        await sites.add_pair("idle")
        host = await add_and_log_in(sites.berlin, "node1", ["db"])
        for number in range(24):
            while (await host.execute(0, write_cdb(number * 256, 256), b"x" * (128 << 10))).status:  # unit attentions
                pass
        await browser.call("Page.navigate", url=f"http://127.0.0.1:{address}/")

        async def sum_up(series: str, key: str) -> float:
            """Return the integral of one plotted line."""
            return float(await browser.evaluate(f"load.{series}.{key}.reduce((a, b) => a + b, 0)")) * SAMPLE_SECONDS

        async def is_plotted(written_bytes: int) -> bool:
            return abs(await sum_up("volume.write", "bytes_per_second") - written_bytes) <= written_bytes / 10

        await browser.until_shown("#volume-plots svg", "primary 3 MiB used", "secondary 3 MiB used", "round trip")
        await wait_until(partial(is_plotted, 3 << 20), within=DEADLINE_SECONDS, what="the writes")
        assert await sum_up("link.sent", "bytes_per_second") == pytest.approx(3 << 20, rel=0.1)
        assert await sum_up("link.sent", "operations_per_second") >= 22
        assert await sum_up("link.sent", "latency_seconds") > 0 < await sum_up("link.received", "bytes_per_second")
        heights = await browser.evaluate(_HEIGHTS)
        assert len(heights) == 3 and all(0 <= y < 99 for y in heights), "each plot has a point above its baseline"
        await check_page(browser, "load", "good", "IOPS", "Throughput", "Latency", "Replication link")
        await browser.until_shown("#host-io tbody tr", "node1 berlin db – idle (24 commands, 3 MiB)")
        latencies = await browser.evaluate("latencies.innerText")
        for row in ("link, round trip: ", "commands at berlin\t", "disk at berlin\t", "disk at paris\t"):
            assert re.search(rf"{row}.*\([\d.]+\s[µm]?s\)", latencies), latencies
        metrics = await browser.evaluate("fetch('metrics').then(response => response.text())")
        assert re.search('peer_disk_duration_seconds_count{direction="write",lun="0",volume="db"} [1-9]', metrics)
        assert not re.search("[PS]-VOL|PSU[ES]|stretched", await browser.evaluate("volumes.innerText"))

        for action, fields, text, value in (
            ("REGISTER", {"service_action_reservation_key": 1}, "1 registered, not reserved", 0),
            ("RESERVE", {"reservation_key": 1, "pr_type": 1}, "reserved by node1", 1),
        ):
            assert not (await host.execute(0, *build_command(f"PERSISTENT RESERVE OUT/{action}", **fields))).status
            await browser.until_shown("#volume-plots svg", text)
            metrics = await browser.evaluate("fetch('metrics').then(response => response.text())")
            assert f'pairvol_volume_reserved{{lun="0",volume="db"}} {value}' in metrics

        await browser.evaluate("plotted.value = 'idle'; plotted.dispatchEvent(new Event('change'))")
        await wait_until(partial(is_plotted, 0), within=DEADLINE_SECONDS, what="the plots of the idle volume")
        host.close()


@pytest.mark.slow
async def test_page_of_a_single_array_has_no_peer_and_no_witness(tmp_path: Path, browser: Browser) -> None:
    address = f"127.0.0.1:{free_port()}"
    options = "--portal=127.0.0.1:0", "--volume=4MiB", f"--http={address}", f"--state-dir={tmp_path / 'state'}"
    array = await ArrayProgram(tmp_path, *options, name="array").start()
    try:
        await browser.call("Page.navigate", url=f"http://{address}/")
        await check_page(browser, "single", "good", "HEALTHY", "Ready for hosts: 1 of 1 volume", "array starting")
        text = await browser.read_text()
        assert "Witness" not in text and "link is" not in text and "Snapshots" not in text
        assert "Replication link" not in text
        for verb, arguments in (("create", {}), ("export", {"host": "iqn.2026-11.org.example:backup"})):
            await manage(tmp_path / "state", f"snapshot {verb}", name="volume0", snapshot="nightly", **arguments)
        await check_page(browser, "snapshots", "good", "Snapshots", "nightly", "exported to backup")
    finally:
        await array.stop()


@pytest.mark.slow
async def test_page_lists_neither_a_shim_nor_the_cli_as_a_host(tmp_path: Path, browser: Browser) -> None:
    address = f"127.0.0.1:{free_port()}"
    host = "iqn.2026-11.org.example:node1"
    options = "--portal=127.0.0.1:0", "--volume=4MiB", f"--http={address}"
    async with running(ArrayProgram(tmp_path, *options, name="array")) as array:
        sessions = [await array.connect(name) for name in (name_shim(host), ADMIN_INITIATOR_NAME, host)]
        await browser.call("Page.navigate", url=f"http://{address}/")
        await browser.until_shown("#health.good", "node1")
        listed = await browser.evaluate("document.querySelector('[aria-label=Hosts]').innerText")
        await asyncio.gather(*(session.logout() for session in sessions))
    assert listed == "node1 from 127.0.0.1"


@pytest.mark.slow
async def test_page_and_metrics_show_a_backup_at_its_source_and_vault(tmp_path: Path, browser: Browser) -> None:
    berlin = ManagedSite(tmp_path, "berlin")
    oslo = ManagedSite(tmp_path, "oslo")
    for site in (berlin, oslo):
        site.options = replace(site.options, http=Address("127.0.0.1", free_port()))
    token = oslo.init_vault("9d")
    _ = berlin.init()
    async with running(berlin), running(oslo):
        await berlin.manage("volume add", name="db", size="16M")
        await berlin.manage("backup add", name="db", token=token, every="300d")
        await berlin.manage("backup run", name="db")
        await scribble(berlin, "db", 0, 16 << 20)
        await berlin.manage("backup add", name="db", every=RARELY, rate="64K")
        transfer = asyncio.create_task(berlin.manage("backup run", name="db"))
        for site, phrases in (
            (berlin, ["a backup every 366d to oslo", "MiB of 16.0 MiB"]),
            (oslo, ["MiB of the next point received"]),
        ):
            await browser.call("Page.navigate", url=f"http://{site.options.http}/")
            await check_page(browser, f"backup-{site.site}", "good", "the newest recovery point is", *phrases)
            await browser.call("Page.navigate", url=f"http://{site.options.http}/metrics")
            await browser.until_shown("pre", "pairvol_schedule_age_seconds{", 'scope="db"}')
        transfer.cancel()


async def read_volume_rows(browser):
    cells = "row => [...row.cells].map(cell => cell.innerText.split(/\\s+/).join(' '))"
    rows = await browser.evaluate(f"[...volumes.tBodies[0].rows].map({cells})")
    return {row[0].split()[0]: row[1:] for row in rows}


@pytest.mark.slow
async def test_page_has_the_facts_of_status(tmp_path, browser):
    async with ManagedSites(tmp_path) as sites:
        berlin = sites.berlin
        port = free_port()
        await berlin.manage("site set --http", address=f"127.0.0.1:{port}")
        for site, options in (
            ("berlin", "db 4M --active-active"),
            ("berlin", "quorum 16M --quorum"),
            ("berlin", "here 4M --local"),
            ("paris", "there 4M --local"),
        ):
            assert (await sites.cli(site, "volume", "add", *options.split())).status == 0
        await berlin.manage("host add", name="iqn.2026-11.org.example:node1", volumes=["db"])

        await browser.call("Page.navigate", url=f"http://127.0.0.1:{port}/")
        await check_page(browser, "new", "good", "node1 not logged in", "in sync, protected", "the next RESERVE wins")
        await browser.until_shown("#volume-plots svg")

        hosts = await browser.evaluate("[...document.querySelectorAll('.hosts')].map(each => each.innerText)")
        assert hosts == ["node1 not logged in"] * 2
        alarms = "document.querySelectorAll('main :is(.bad, .warning, .cut):not(#events *)').length"
        assert await browser.evaluate(alarms) == 0
        rows = await read_volume_rows(browser)
        is_berlin_left = await browser.evaluate("volumes.tHead.rows[0].cells[1].innerText") == "berlin"
        at_berlin, _, at_paris = rows["db"] if is_berlin_left else reversed(rows["db"])
        assert at_berlin.startswith("serving primary") and at_paris.startswith("serving secondary")
        assert rows["here"] == rows["there"][::-1] and "serving" in " ".join(rows["here"])


@pytest.mark.slow
@pytest.mark.usefixtures("require_root", "without_fork_server")
async def test_page_needs_its_password_at_an_address_beyond_loopback(tmp_path, require_tool):
    """A browser trusts such an address less than loopback, and denies some of its interfaces to the page."""
    address = "192.0.2.1"
    chromium = require_tool("chromium")

    async def log_in():
        site = ManagedSite(tmp_path, "berlin", host=address)
        site.init()
        async with running(site), open_browser(chromium, tmp_path) as browser:
            await site.manage("site set --http", address=f"{address}:8260")
            await site.manage("volume add", name="db", size="4M", mode="local")
            for account in ("", "anybody:wrong@"):
                reply = await browser.call("Page.navigate", url=f"http://{account}{address}:8260/")
                assert re.search("AUTH|HTTP_RESPONSE_CODE", reply["errorText"]), reply

            password = (site.state / "secrets/http.token").read_text().strip()
            await browser.call("Page.navigate", url=f"http://anybody:{password}@{address}:8260/")
            await browser.until_shown("#volume-plots svg", "HEALTHY", "volume add db")
            assert not await browser.evaluate("isSecureContext")

    namespace = await Namespace.make("machine", tmp_path, f"ip address add {address}/32 dev lo")
    try:
        await asyncio.to_thread(namespace.call, lambda: asyncio.run(log_in()))
    finally:
        await namespace.stop()


@pytest.mark.slow
async def test_events_stay_in_place_and_the_warning_about_old_data_stays_in_view(tmp_path, browser):
    address = f"127.0.0.1:{free_port()}"
    state = tmp_path / "state"
    options = "--portal=127.0.0.1:0", "--volume=4MiB", f"--http={address}", f"--state-dir={state}"

    async def add_events(names):
        for name in names:  # each also makes the table of snapshots above the events longer
            await manage(state, "snapshot create", name="volume0", snapshot=f"s{name}")
        await browser.until_shown("#events", f"snapshot s{name})")

    async with running(ArrayProgram(tmp_path, *options, name="array")) as array:
        await browser.emulate(1200)
        await browser.call("Emulation.setTimezoneOverride", timezoneId="Asia/Kolkata")
        await browser.call("Page.navigate", url=f"http://{address}/")
        await add_events(range(4))
        await browser.evaluate("""
            document.querySelector("#events-box").style.height = "6rem";
            row = events.tBodies[0].rows[2];
            row.scrollIntoView({ block: "center" });
            getSelection().selectAllChildren(row.cells[3]);
        """)
        place = "[row.isConnected, Math.round(row.getBoundingClientRect().top), String(getSelection())]"
        _, top, selected = await browser.evaluate(place)
        await add_events(range(4, 7))
        assert await browser.evaluate(place) == [True, pytest.approx(top, abs=2), selected]
        assert (await browser.evaluate("row.cells[0].innerText")).endswith(" UTC+5:30")

        await array.stop()
        await browser.until_shown("#outdated:not([hidden])", "this page shows the state of")
        await browser.evaluate("scrollTo(0, document.body.scrollHeight)")
        assert await browser.evaluate("scrollY > 0 && document.elementFromPoint(600, 5).id") == "outdated"


@pytest.mark.slow
async def test_page_has_many_hosts_and_the_local_volume_of_the_other_site(tmp_path, browser):
    address = f"127.0.0.1:{free_port()}"
    async with ManagedSites(tmp_path, has_witness=False) as sites:
        berlin, paris = sites.berlin, sites.paris
        await berlin.manage("site set --http", address=address)
        await sites.add_pair("db", mode="active/passive")
        await paris.manage("volume add", name="wiki", size="4M", mode="local")
        twins = "iqn.2026-11.org.example:twin", "iqn.2026-11.com.example:twin"
        for name in (*twins, *(f"iqn.1993-08.org.debian:01:8f3a2b7c9d{number:02x}" for number in range(10))):
            await berlin.manage("host add", name=name, volumes=["db"])
        busy = await add_and_log_in(paris, "01:8f3a2b7c9dff", ["wiki"])
        lun = (await find_volume(paris, "wiki"))["lun"]

        await browser.call("Page.navigate", url=f"http://{address}/")
        await browser.until_shown("#health.good", "2 volumes", "13 hosts", *twins)
        await browser.evaluate("list = document.querySelector('.hosts'); list.focus(); list.scrollTop = 40")

        async def write_and_find_rate():
            await busy.execute(lun, write_cdb(0), bytes(512))
            table = await browser.evaluate("document.querySelector('#host-io').innerText")
            return re.search(r"01:8f3a2b7c9dff\s+paris\s+wiki\s+–\s+[\d.,]+ commands/s", table)

        await wait_until(write_and_find_rate, within=DEADLINE_SECONDS, what="the host's rate")
        await berlin.manage("host add", name="iqn.2026-11.org.example:late", volumes=["db"])
        await browser.until_shown("#sites", "late not logged in")
        assert await browser.evaluate("[document.activeElement === list, list.scrollTop]") == [True, 40]
        await check_page(browser, "hosts", "good", "idle")

        await paris.kill()
        await browser.call("Page.reload")
        await browser.until_shown("#health.warning", "No answer since", "unavailable")
        assert "unavailable" in (await read_volume_rows(browser))["wiki"]
        busy.close()
