"""``pairvol events`` with two arrays: origins, the merged history, and what survives a crash or a site loss."""

import asyncio
import getpass
import re
import sys
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from initiator_shim.pair_client import PairCommandFailed, send_pair_control
from initiator_shim.pyscsi_commands import Reserve6
from pairvol.testing import ArrayPair
from scripts.harness.configuration import PairSpec
from scripts.harness.managed_sites import ManagedSite
from storage_model.errors import UserError
from storage_model.protocol.pair_cdb import PairControlOut, PairOption, PairOut
from target.cli.commands.events import parse_since
from target.events.command_log import describe_command
from target.testing.harness.processes import ROOT, running
from target.testing.harness.waiting import wait_until
from tests.support.hand_written_sites import OPERATOR, ArrayUnderTest, HandWrittenSites
from tests.support.management import TIMEOUT_SECONDS, connect_admin, local_cli, manage


async def list_events(array: ArrayUnderTest, **arguments: Any) -> list[str]:
    return [f"{each['site']}: {each['text']}" for each in (await manage(array.state, "events", **arguments))["events"]]


def has_line(lines: list[str], pattern: str) -> bool:
    return any(re.match(pattern, line) for line in lines)


async def run_commands(berlin: ArrayUnderTest, paris: ArrayUnderTest) -> None:
    """Run accepted and refused commands, on the admin socket of berlin and over iSCSI at paris."""
    admin = await connect_admin(berlin.state)
    remote = await paris.connect(OPERATOR)
    await send_pair_control(admin, 0, PairControlOut(PairOut.CREATE, PairOption.NO_COPY), b"", TIMEOUT_SECONDS)
    await manage(berlin.state, "config reload")
    with pytest.raises(PairCommandFailed):
        await send_pair_control(remote, 1, PairControlOut(PairOut.SPLIT), b"", TIMEOUT_SECONDS)
    await asyncio.gather(admin.logout(), remote.logout())


@pytest.mark.slow
async def test_history_has_both_sites_and_survives_a_crash_and_the_loss_of_a_site(tmp_path: Path) -> None:
    sites = HandWrittenSites(tmp_path, [PairSpec("db"), PairSpec("log")], has_operator=False)
    berlin = sites.a
    paris = sites.b
    user = re.escape(getpass.getuser())
    for array, name in ((berlin, "berlin"), (paris, "paris")):
        array.config.write_text(array.config.read_text().replace("[array]", f'[array]\nsite = "{name}"'))
    paris.arguments += ("--log-level", "error")
    async with sites:
        await run_commands(berlin, paris)
        lines = await list_events(berlin)
        for pattern in (
            "paris: link to .* is up",
            "paris: pair db: .*not paired.* -> ",
            rf"berlin: create db \(no copy\) by .*{user}.*: accepted",
            f"berlin: config reload by .*{user}.*: completed",
            f"paris: split log by {OPERATOR} from 127.0.0.1: refused: the volume is not paired",
        ):
            assert has_line(lines, pattern), (pattern, lines)
        assert "is up" not in paris.log
        selected = await list_events(paris, name="db")
        assert has_line(selected, "berlin: create db") and not has_line(selected, ".* (split log|reload) ")
        assert await list_events(berlin, since=int(time.time()) + 3600) == []

        copy = berlin.state / "peer-events.jsonl"
        await manage(paris.state, "config reload")
        await wait_until(lambda: "completed" in copy.read_text(), what="the periodic copy of the peer's events")
        await paris.kill()
        await berlin.kill()
        await berlin.start()
        status, output, _ = await local_cli(berlin.state, "events", "--since", "1h")
    shown = output.splitlines()
    assert status == 0 and shown[:-1] == sorted(shown[:-1], key=lambda line: line[:19])
    assert has_line(shown, r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d  paris   info     config reload by .*: completed")
    assert has_line(shown, ".* berlin  info     create db")
    assert has_line(shown, ".* berlin  warning  array starting after an unclean shutdown")
    assert re.match("note: .* is not connected", shown[-1])


@pytest.mark.slow
async def test_follow_prints_each_new_event_once(tmp_path: Path) -> None:
    sites = await HandWrittenSites(tmp_path, [PairSpec("db")], has_operator=False).start()
    command = "-m", "target", "-a", str(sites.a.state), "events", "--follow"
    process = await asyncio.create_subprocess_exec(sys.executable, *command, cwd=ROOT, stdout=asyncio.subprocess.PIPE)
    assert process.stdout is not None
    try:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            await process.stdout.readline()
            await manage(sites.b.state, "config reload")
            output = await process.stdout.readuntil(b": completed")
        assert output.count(b"array starting") == 1, "the first line had the start of the other array"
    finally:
        process.kill()
        await process.wait()
        await sites.stop()


async def test_dry_run_leaves_no_event(tmp_path: Path) -> None:
    host = "iqn.2026-11.org.example:node1"
    site = ManagedSite(tmp_path, "berlin")
    site.init()
    async with running(site):
        await site.manage("volume add", name="db", size="1MiB", mode="local")
        await site.manage("host add", name=host, dry_run=True)
        events = (await site.cli("events")).output
        assert re.search("volume add db .*: completed", events) and host not in events
        with pytest.raises(UserError, match="there is no host"):  # the history shows whether it has existed
            await site.manage("host remove", name=host)


def test_only_arguments_that_cannot_be_secret_are_logged() -> None:
    arguments = {"name": "db", "size": "1G", "erase": True, "force": False, "token": "x", "endpoints": ["http://a:x@b"]}
    assert describe_command("volume add", arguments) == "volume add db (size 1G, erase, endpoints)"
    assert describe_command("volume add", {"name": "a\nb"}) == r"volume add a\nb"


def test_since_is_an_age_or_a_date() -> None:
    assert parse_since("12h", 50_000.5) == 6800
    assert parse_since("5min", 1000) == parse_since("5m", 1000) == 700
    assert parse_since("2026-11-05T00:00Z", 0) == 1793836800
    with pytest.raises(UserError, match=r"^--since 12: give an age such as"):
        parse_since("12", 0)


def test_repeated_reserve_through_a_shim_adds_no_event(tmp_path: Path) -> None:
    with closing(ArrayPair(tmp_path)) as pair:
        host = pair.a.host()
        for _ in range(3):
            host.execute(Reserve6())
        texts = [event.text for event in pair.a.array.history.local.events]
    assert has_line(texts, "pair quorum: .*owner none -> ") and not has_line(texts, ".*pairvol-shim.*: accepted")
