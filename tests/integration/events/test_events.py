"""``pairvol events`` with two arrays: origins, the merged history, and what survives a crash or a site loss."""

import asyncio
import getpass
import json
import logging
import re
import sys
import time
from collections.abc import Callable
from contextlib import closing
from importlib import import_module
from pathlib import Path
from typing import Any
from unittest.mock import ANY

import msgspec
import pytest

from initiator_shim.pair_client import PairCommandFailed, send_pair_control
from initiator_shim.pyscsi_commands import Reserve6
from pairvol.testing import ArrayPair
from storage_model.errors import UserError
from storage_model.pair.timeouts import FIRST_CONTACT_SECONDS
from storage_model.protocol.pair_cdb import PairControlOut, PairOption, PairOut
from target.api.command import CommandSpec
from target.api.health_report import Kind
from target.backup.model import protocol as vault_protocol
from target.cli.commands.events import parse_since
from target.events.command_log import describe_command
from target.events.summary import summarize
from target.testing.harness.processes import ROOT, running
from target.testing.harness.waiting import wait_until
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import ArrayUnderTest, HandWrittenSites
from tests.support.managed_sites import ManagedSite, ManagedSites
from tests.support.management import TIMEOUT_SECONDS, connect_admin, local_cli, manage
from tests.support.operated_array import OPERATOR

pytestmark = pytest.mark.sample("none")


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
    assert has_line(shown, r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d  paris +info     config reload by .*: completed")
    assert has_line(shown, ".* berlin +info     create db")
    assert has_line(shown, ".* berlin +warning  array starting after an unclean shutdown")
    assert re.match("note: .* is not connected", shown[-1])


@pytest.mark.slow
async def test_follow_prints_each_new_event_once(tmp_path: Path) -> None:
    sites = await HandWrittenSites(tmp_path, [PairSpec("db")], has_operator=False).start()
    command = "-m", "target", "-a", str(sites.a.state), "events", "--follow"
    process = await asyncio.create_subprocess_exec(sys.executable, *command, cwd=ROOT, stdout=asyncio.subprocess.PIPE)
    assert process.stdout is not None
    try:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            output = await process.stdout.readline()
            await manage(sites.b.state, "config reload")
            output += await process.stdout.readuntil(b": completed")
        # The two starts share a line unless another event came between them.
        starts = b"".join(line for line in output.splitlines() if b"array starting" in line)
        assert sorted(re.findall(rb"array \d+", starts)) == [b"array 30095", b"array 30096"]
        assert output.count(b"configuration reloaded") == 1 and b"connecting to" not in output
    finally:
        process.kill()
        await process.wait()
        await sites.stop()


@pytest.mark.slow
@pytest.mark.parametrize("has_witness", [False, True])
async def test_join_logs_no_warning_although_the_new_site_starts_late(tmp_path: Path, has_witness: bool) -> None:
    sites = ManagedSites(tmp_path)
    berlin = sites.berlin
    paris = sites.paris

    async def has_waited() -> bool:
        health = await berlin.manage("health")
        waits = [time.time() - each["since"] for each in health["findings"] if each["kind"] == Kind.LINK_DOWN]
        return any(seconds > FIRST_CONTACT_SECONDS + 1 for seconds in waits)

    try:
        await sites.witness.start()
        token = berlin.init(*([sites.witness.direct_url] if has_witness else []))
        await berlin.start()
        await paris.join(token)
        await wait_until(has_waited, within=TIMEOUT_SECONDS, what="the end of the wait for the first contact")
        await paris.start()
        await sites.linked()
        await berlin.manage("volume add", name="db", size="1MiB", mode="local")

        events = (await berlin.manage("events"))["events"]
        assert [each["text"] for each in events if each["level"] != "info"] == []
        assert "WARNING" not in berlin.log + paris.log
    finally:
        await sites.stop()


@pytest.mark.slow
async def test_closed_port_of_a_known_peer_is_a_warning(tmp_path: Path) -> None:
    async with ManagedSites(tmp_path, has_witness=False) as sites:
        await sites.paris.stop()
        await sites.berlin.stop()
        earlier = len(sites.berlin.log)
        await sites.berlin.start()
        await wait_until(lambda: "Connection refused" in sites.berlin.log[earlier:], what="the first attempt")
        assert re.search("WARNING .*paris at .* cannot be reached", sites.berlin.log[earlier:])


def test_command_has_one_line_and_all_other_views_have_its_steps(array_pair: ArrayPair) -> None:
    short = array_pair.b.pairvol("events", "data").stdout.splitlines()
    texts = [line.partition("info     ")[2] for line in short]
    assert has_line(short, ".*  a, b  info     pair data: not paired -> in sync: the pair was created$")
    assert [text.rpartition(": ")[2] for text in texts if text.startswith("volume add data")] == ["completed"]
    assert not has_line(texts, ".*(reloaded|added as LUN|epoch)")

    verbose = array_pair.b.pairvol("events", "data", "-v").stdout.splitlines()
    stored = json.loads(array_pair.b.pairvol("events", "data", "--json").stdout)["events"]
    assert [line.partition("info     ")[2] for line in verbose] == [each["text"] for each in stored]
    assert has_line(verbose, ".* volume add data .*: started") and has_line(verbose, ".* configuration reloaded")


def test_site_loss_is_a_short_story_without_a_shutdown(
    array_pair_factory: Callable[..., ArrayPair], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    pair = array_pair_factory(witness=True)
    assert [each.getMessage() for each in caplog.records if each.levelno > logging.INFO] == []

    history = pair.b.array.history.local
    pair.a.host().execute(Reserve6())
    pair.a.kill()
    pair.wait_for_failover()
    pair.b.host().execute(Reserve6())
    lines = [line.text for line in summarize(history.events) if line.category == "pair"]

    # This line appears only if a heartbeat has reported the host in the moment before the kill.
    lines = [line for line in lines if not line.endswith("a gets the head start")]
    assert lines[-5:] == [
        "pair quorum: armed -> in sync, owner none -> node-a at a: a host won the quorum volume",
        ANY,  # the start of the tiebreak
        "pair data, quorum: in sync -> suspended: automatic takeover by b",
        "pair data, quorum: b continues alone: it won the tiebreak at the witness",
        "pair quorum: owner none -> node-b at b: a host won the quorum volume",
    ]

    pair.b.kill()  # a clean stop would warn that this is the only current replica
    assert not re.search("shutting down|stopping", caplog.text) and caplog.text.count("array: killed") == 2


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
    assert describe_command("volume set", {"name": "db", "mode": "local"}) == "volume set db (mode local)"
    assert describe_command("host set", {"name": "node1", "groups": ["shop"]}) == "host set node1 (groups shop)"
    assert describe_command("volume add", {"name": "a\nb"}) == r"volume add a\nb"


def test_arguments_that_change_the_meaning_of_a_command_are_logged() -> None:
    account = {"user": "u", "secret": "hidden"}
    arguments = {"chap": False, "read_only": None, "mutual_account": account, "groups": [], "tuning": {"a": "1"}}
    assert describe_command("set", arguments | {"lun": 0}) == "set (chap off, mutual_account, tuning a=1, lun 0)"


def test_each_argument_of_a_changing_command_is_logged_or_known_to_be_secret() -> None:
    modules = [path for path in (ROOT / "target").rglob("*.py") if "commands" in path.parts[-3:-1]]
    names = [".".join(path.relative_to(ROOT).with_suffix("").parts) for path in modules]
    specs = [each for name in names for each in vars(import_module(name)).values() if isinstance(each, CommandSpec)]
    changing = [spec for spec in specs if not spec.is_read_only and spec not in vars(vault_protocol).values()]

    missing = set()
    for field in (each for spec in changing for each in msgspec.structs.fields(spec.request)):
        samples = {bool: True, bool | None: False}
        if describe_command("", {field.encode_name: samples.get(field.type, "x")}) == "":
            missing.add(field.encode_name)
    assert missing == {"ca", "certificate", "password", "private_key", "token"}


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
