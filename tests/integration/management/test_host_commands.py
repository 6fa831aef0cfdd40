"""``pairvol host add``, ``host set``, ``host remove`` and ``host list`` at two sites."""

import asyncio
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from rich.text import Text

from initiator_shim.initiator.chap import ChapCredentials
from initiator_shim.initiator.logical_units import report_luns
from initiator_shim.initiator.session_errors import LoginRefused
from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.pair_client import report_array
from storage_model.errors import UserError
from storage_model.options.secret import Secret
from target.api.array_report import ArrayReport
from target.api.protocol import JsonObject
from target.cli.host_setup.multipath import list_sections
from target.testing.harness.processes import ROOT
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import RESERVE_6, TEST_UNIT_READY
from tests.support.client_tools import run_tool
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import ArrayUnderTest, HandWrittenSites
from tests.support.management import connect_admin, local_cli, manage
from tests.support.terminal import run_on_terminal

NODE = "iqn.1993-08.org.debian:node1"
OTHER = "iqn.1993-08.org.debian:node2"


@pytest.fixture
async def sites(tmp_path: Path) -> AsyncIterator[HandWrittenSites]:
    pairs = [PairSpec("db", group="shop"), PairSpec("log", group="shop")]
    async with HandWrittenSites(tmp_path, pairs, has_operator=False) as sites:
        await wait_until(lambda: has_no_sessions(sites), what="the end of the harness's sessions")
        yield sites


async def has_no_sessions(sites: HandWrittenSites) -> bool:
    reports = [await report(array.state) for array in (sites.a, sites.b)]
    return all(len(each.sessions) == 1 for each in reports)


async def report(state: Path) -> ArrayReport:
    session = await connect_admin(state)
    try:
        return await report_array(session, 0, 30, ArrayReport)
    finally:
        await session.logout()


async def log_in(array: ArrayUnderTest, host: JsonObject) -> IscsiSession:
    accounts: list[Any] = []
    for account in filter(None, (host["chap"], host["mutual"])):
        accounts += account["user"], Secret(account["secret"].encode())
    chap = ChapCredentials(*accounts) if accounts else None
    return await IscsiSession.connect(*array.address, array.iqn, host["name"], timeout=30, chap=chap)


async def sense_codes(session: IscsiSession, lun: int) -> list[str]:
    """Return the ASC/ASCQ of each pending unit attention."""
    codes = []
    while (outcome := await session.execute(lun, TEST_UNIT_READY)).status and outcome.sense[2] == 6:
        codes.append(outcome.sense[12:14].hex())
    return codes


async def list_hosts(array: ArrayUnderTest, key: str) -> list[dict[str, Any]]:
    sites = (await manage(array.state, "host list"))["sites"]
    return [{host["name"]: host[key] for host in site["hosts"]} for site in sites]


async def test_life_cycle_of_a_host(sites: HandWrittenSites) -> None:
    a = sites.a
    b = sites.b
    host = await manage(a.state, "host add", name=NODE, volumes=["db"], near="30096", mutual=True)
    assert await list_hosts(a, "near") == 2 * [{NODE: "array 30096"}]
    with pytest.raises(LoginRefused, match="authentication failure"):
        await b.connect(NODE)
    sessions = [await log_in(array, host) for array in (a, b)]
    for session in sessions:
        assert await report_luns(session) == [0]
        await sense_codes(session, 0)

    repeated = await manage(b.state, "host add", name=NODE, groups=["shop"])
    assert [repeated[key] for key in ("chap", "mutual", "near")] == [host[key] for key in ("chap", "mutual", "near")]
    for session in sessions:
        assert "3f0e" in await sense_codes(session, 0) and await report_luns(session) == [0, 1]

    await sense_codes(sessions[1], 1)
    assert (await sessions[1].execute(1, RESERVE_6)).status == 0
    with pytest.raises(UserError, match="loses volume log, on which it keeps a reservation or registration"):
        await manage(b.state, "host remove", name=NODE, volumes=["log"])
    with pytest.raises(UserError, match="is logged in at array 30095, loses volume db"):
        await manage(a.state, "host remove", name=NODE, volumes=["db"])
    await manage(a.state, "host remove", name=NODE, volumes=["log"], force=True)
    assert [await report_luns(session) for session in sessions] == [[0], [0]]

    await manage(b.state, "host remove", name=NODE, force=True)
    assert (await manage(b.state, "host remove", name=NODE))["sites"] == []
    for unknown in (f"{NODE}-typo", "node", NODE.partition(":")[0]):
        with pytest.raises(UserError, match=f"there is no host {unknown}[;:] "):
            await manage(b.state, "host remove", name=unknown)
    for array, session in zip((a, b), sessions, strict=True):
        session.close()
        stored = [file.read_text() for file in (array.state / "secrets").iterdir()]
        assert stored and not [text for text in stored if host["chap"]["secret"] in text]
        with pytest.raises(LoginRefused, match="authorization failure"):  # the last rule is gone, but it stays closed
            await array.connect(OTHER)


async def test_set_changes_a_host_at_both_sites_but_creates_none(sites: HandWrittenSites) -> None:
    a = sites.a
    b = sites.b
    host = await manage(a.state, "host add", name=NODE, volumes=["db"])
    refused = await local_cli(b.state, "host", "set", OTHER, "--volume", "db")
    assert refused.status == 2 and f"there is no host {OTHER}: did you mean {NODE}?" in refused.error
    arguments = "host", "set", NODE, "--near", "30096", "--volume", "log"
    assert (await local_cli(b.state, *arguments, "--dry-run")).status == 0
    assert await list_hosts(a, "volumes") == 2 * [{NODE: ["db"]}]
    assert (await local_cli(b.state, *arguments, "--json")).json()["chap"] == host["chap"]
    assert await list_hosts(a, "volumes") == 2 * [{NODE: ["db", "log"]}]
    assert await list_hosts(a, "near") == 2 * [{NODE: "array 30096"}]


async def test_set_prints_the_setup_line_and_is_logged_as_itself(sites: HandWrittenSites) -> None:
    await manage(sites.a.state, "host add", name=NODE, volumes=["db"])
    output = (await local_cli(sites.a.state, "host", "set", NODE, "--new-secret")).output
    assert "Existing sessions stay logged in" in output
    assert output.endswith(f"\npairvol host set {NODE} --script | ssh HOST sh\n")
    assert f"host set {NODE} (new_secret) by" in (await local_cli(sites.a.state, "events")).output


async def test_script_option_prints_a_script_that_sets_up_or_fails(sites: HandWrittenSites) -> None:
    for option in ("--dry-run", "--volume=missing"):
        refused = await local_cli(sites.a.state, "host", "add", NODE, "--script", option)
        assert refused.status == 2 and re.sub(" #.*", "", refused.output) == "{\nexit 1\n}\n"

    script = (await local_cli(sites.a.state, "host", "add", NODE, "--volume", "db", "--script")).output
    assert script.startswith("{") and script.endswith("\nset_up_host </dev/null\n)\n}\n")
    assert (await local_cli(sites.a.state, "host", "set", NODE, "--script")).output == script


async def test_first_rule_keeps_hosts_that_are_logged_in_and_a_refusal_changes_nothing(sites: HandWrittenSites) -> None:
    a = sites.a
    b = sites.b
    session = await b.connect(OTHER)
    refusals: list[tuple[JsonObject, str]] = [
        ({"name": "node1"}, "not an iSCSI name"),
        ({"name": NODE, "volumes": ["logs"]}, "did you mean log?"),
        ({"name": NODE, "groups": ["shoop"]}, "did you mean shop?"),
        ({"name": NODE, "near": "rome"}, "use 30095 or 30096"),
        ({"name": OTHER, "groups": ["shop"]}, "without the new CHAP account"),
        ({"name": OTHER, "volumes": ["db"], "chap": False}, "loses volume log"),
    ]
    for arguments, message in refusals:
        with pytest.raises(UserError, match=re.escape(message)):
            await manage(a.state, "host add", **arguments)
    assert [site["has_rules"] for site in (await manage(a.state, "host list"))["sites"]] == [False, False]

    assert (await manage(a.state, "host add", name=NODE))["kept_hosts"] == [OTHER]
    assert await list_hosts(a, "volumes") == 2 * [{NODE: [], OTHER: ["db", "log"]}]
    assert await report_luns(session) == [0, 1]
    session.close()


@pytest.mark.slow
async def test_hosts_change_at_each_site_alone_and_are_merged_when_it_returns(sites: HandWrittenSites) -> None:
    a = sites.a
    b = sites.b
    spare = "iqn.1993-08.org.debian:spare"
    for name in (NODE, OTHER):
        await manage(a.state, "host add", name=name, volumes=["db"])
    await b.kill()
    with pytest.raises(UserError, match="may be using array 30096, which is not connected"):
        await manage(a.state, "host remove", name=NODE)
    await manage(a.state, "host remove", name=NODE, force=True)
    added = await manage(a.state, "host add", name=spare, volumes=["db"])
    assert added["absent_site"] == "array 30096"
    (await log_in(a, added)).close()
    await a.kill()
    await b.start()
    for name in (NODE, OTHER):
        await manage(b.state, "host add", name=name, volumes=["log"])
    await a.start()

    async def is_merged() -> bool:
        return await list_hosts(a, "volumes") == 2 * [{OTHER: ["db", "log"], spare: ["db"]}]

    await wait_until(is_merged, within=30, what="the same hosts at both sites")
    (await log_in(b, added)).close()


@pytest.mark.slow
async def test_printed_account_works_at_every_printed_portal(sites: HandWrittenSites, require_tool: Any) -> None:
    added = await local_cli(sites.a.state, "host", "add", NODE, "--volume", "db", "log", "--mutual")
    settings = dict(re.findall(r"(?m)^  (.*CHAP \w+): (\S+)", added.output))
    paths = re.findall(r"-T (\S+) -p (\S+),1", added.output)
    assert len(paths) == 2
    for target, portal in paths:
        url = f"iscsi://{settings['CHAP user']}%{settings['CHAP secret']}@{portal}/{target}/1"
        url += f"?target_user={settings['mutual CHAP user']}&target_password={settings['mutual CHAP secret']}"
        assert "PAIRVOL" in await run_tool(require_tool("iscsi-inq"), "-i", NODE, url)
    listed = (await local_cli(sites.b.state, "host", "list")).output
    assert re.search(rf"{NODE}  -  +read-write  mutual  array \d+: \d, array 30095: \d  db, log", listed)
    assert listed.count(NODE) == 1

    drawn = Text.from_ansi(await asyncio.to_thread(run_on_terminal, 70, "-a", str(sites.b.state), "host", "list"))
    assert drawn.spans and NODE in drawn.plain and max(map(len, drawn.split())) <= 70


def test_printed_multipath_configuration_is_the_documented_one() -> None:
    assert list_sections()[0].text in (ROOT / "target/docs/multipath.md").read_text()
