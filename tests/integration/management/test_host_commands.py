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
from storage_model.errors import UserError
from storage_model.options.secret import Secret
from target.api.protocol import JsonObject
from target.cli.host_setup.multipath import list_sections
from target.testing.harness.processes import ROOT
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import RESERVE_6, TEST_UNIT_READY
from tests.support.client_tools import run_tool
from tests.support.managed_sites import ManagedSite, ManagedSites
from tests.support.terminal import run_on_terminal

pytestmark = pytest.mark.sample("none")

NODE = "iqn.1993-08.org.debian:node1"
OTHER = "iqn.1993-08.org.debian:node2"


@pytest.fixture
async def sites(tmp_path: Path) -> AsyncIterator[ManagedSites]:
    async with ManagedSites(tmp_path, has_witness=False) as sites:
        for name in ("db", "log"):
            await sites.add_pair(name, group="shop")
        yield sites


async def log_in(array: ManagedSite, host: JsonObject) -> IscsiSession:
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


async def list_hosts(array: ManagedSite, key: str) -> list[dict[str, Any]]:
    sites = (await array.manage("host list"))["sites"]
    return [{host["name"]: host[key] for host in site["hosts"]} for site in sites]


@pytest.mark.sample("all")
async def test_life_cycle_of_a_host(sites: ManagedSites) -> None:
    berlin = sites.berlin
    paris = sites.paris
    host = await berlin.manage("host add", name=NODE, volumes=["db"], near="paris", mutual=True)
    assert await list_hosts(berlin, "near") == 2 * [{NODE: "paris"}]
    with pytest.raises(LoginRefused, match="authentication failure"):
        await paris.connect(NODE)
    sessions = [await log_in(array, host) for array in (berlin, paris)]
    for session in sessions:
        assert await report_luns(session) == [0]
        await sense_codes(session, 0)

    repeated = await paris.manage("host add", name=NODE, groups=["shop"])
    assert [repeated[key] for key in ("chap", "mutual", "near")] == [host[key] for key in ("chap", "mutual", "near")]
    for session in sessions:
        assert "3f0e" in await sense_codes(session, 0) and await report_luns(session) == [0, 1]

    await sense_codes(sessions[1], 1)
    assert (await sessions[1].execute(1, RESERVE_6)).status == 0
    with pytest.raises(UserError, match="loses volume log, on which it keeps a reservation or registration"):
        await paris.manage("host remove", name=NODE, volumes=["log"])
    with pytest.raises(UserError, match="is logged in at berlin, loses volume db"):
        await berlin.manage("host remove", name=NODE, volumes=["db"])
    await berlin.manage("host remove", name=NODE, volumes=["log"], force=True)
    assert [await report_luns(session) for session in sessions] == [[0], [0]]

    await paris.manage("host remove", name=NODE, force=True)
    assert (await paris.manage("host remove", name=NODE))["sites"] == []
    for unknown in (f"{NODE}-typo", "node", NODE.partition(":")[0]):
        with pytest.raises(UserError, match=f"there is no host {unknown}[;:] "):
            await paris.manage("host remove", name=unknown)
    for array, session in zip((berlin, paris), sessions, strict=True):
        session.close()
        stored = [file.read_text() for file in (array.state / "secrets").iterdir()]
        assert stored and not [text for text in stored if host["chap"]["secret"] in text]
        with pytest.raises(LoginRefused, match="authorization failure"):  # the last rule is gone, but it stays closed
            await array.connect(OTHER)


async def test_set_changes_a_host_at_both_sites_but_creates_none(sites: ManagedSites) -> None:
    berlin = sites.berlin
    paris = sites.paris
    host = await berlin.manage("host add", name=NODE, volumes=["db"])
    refused = await paris.cli("host", "set", OTHER, "--volume", "db")
    assert refused.status == 2 and f"there is no host {OTHER}: did you mean {NODE}?" in refused.error
    arguments = "host", "set", NODE, "--near", "paris", "--volume", "log"
    assert (await paris.cli(*arguments, "--dry-run")).status == 0
    assert await list_hosts(berlin, "volumes") == 2 * [{NODE: ["db"]}]
    assert (await paris.cli(*arguments, "--json")).json()["chap"] == host["chap"]
    assert await list_hosts(berlin, "volumes") == 2 * [{NODE: ["db", "log"]}]
    assert await list_hosts(berlin, "near") == 2 * [{NODE: "paris"}]


async def test_set_prints_the_setup_line_and_is_logged_as_itself(sites: ManagedSites) -> None:
    await sites.berlin.manage("host add", name=NODE, volumes=["db"])
    output = (await sites.berlin.cli("host", "set", NODE, "--new-secret")).output
    assert "Existing sessions stay logged in" in output
    assert output.endswith(f"\npairvol host set {NODE} --script | ssh HOST sh\n")
    assert f"host set {NODE} (new_secret) by" in (await sites.berlin.cli("events")).output


async def test_script_option_prints_a_script_that_sets_up_or_fails(sites: ManagedSites) -> None:
    for option in ("--dry-run", "--volume=missing"):
        refused = await sites.berlin.cli("host", "add", NODE, "--script", option)
        assert refused.status == 2 and re.sub(" #.*", "", refused.output) == "{\nexit 1\n}\n"

    script = (await sites.berlin.cli("host", "add", NODE, "--volume", "db", "--script")).output
    assert script.startswith("{") and script.endswith("\nset_up_host </dev/null\n)\n}\n")
    assert (await sites.berlin.cli("host", "set", NODE, "--script")).output == script


async def test_refusal_changes_nothing(sites: ManagedSites) -> None:
    refusals: list[tuple[JsonObject, str]] = [
        ({"name": "node1"}, "not an iSCSI name"),
        ({"name": NODE, "volumes": ["logs"]}, "did you mean log?"),
        ({"name": NODE, "groups": ["shoop"]}, "did you mean shop?"),
        ({"name": NODE, "near": "rome"}, "use berlin or paris"),
    ]
    for arguments, message in refusals:
        with pytest.raises(UserError, match=re.escape(message)):
            await sites.berlin.manage("host add", **arguments)
    assert await list_hosts(sites.berlin, "volumes") == [{}, {}]


@pytest.mark.slow
async def test_hosts_change_at_each_site_alone_and_are_merged_when_it_returns(sites: ManagedSites) -> None:
    berlin = sites.berlin
    paris = sites.paris
    spare = "iqn.1993-08.org.debian:spare"
    for name in (NODE, OTHER):
        await berlin.manage("host add", name=name, volumes=["db"])
    await paris.kill()
    with pytest.raises(UserError, match="may be using paris, which is not connected"):
        await berlin.manage("host remove", name=NODE)
    await berlin.manage("host remove", name=NODE, force=True)
    added = await berlin.manage("host add", name=spare, volumes=["db"])
    assert added["absent_site"] == "paris"
    (await log_in(berlin, added)).close()
    await berlin.kill()
    await paris.start()
    for name in (NODE, OTHER):
        await paris.manage("host add", name=name, volumes=["log"])
    await berlin.start()

    async def is_merged() -> bool:
        return await list_hosts(berlin, "volumes") == 2 * [{OTHER: ["db", "log"], spare: ["db"]}]

    await wait_until(is_merged, within=30, what="the same hosts at both sites")
    (await log_in(paris, added)).close()


@pytest.mark.slow
async def test_printed_account_works_at_every_printed_portal(sites: ManagedSites, require_tool: Any) -> None:
    added = await sites.berlin.cli("host", "add", NODE, "--volume", "db", "log", "--mutual")
    settings = dict(re.findall(r"(?m)^  (.*CHAP \w+): (\S+)", added.output))
    paths = re.findall(r"-T (\S+) -p (\S+),\d+", added.output)
    assert len(paths) == 2
    for target, portal in paths:
        url = f"iscsi://{settings['CHAP user']}%{settings['CHAP secret']}@{portal}/{target}/1"
        url += f"?target_user={settings['mutual CHAP user']}&target_password={settings['mutual CHAP secret']}"
        assert "PAIRVOL" in await run_tool(require_tool("iscsi-inq"), "-i", NODE, url)
    listed = (await sites.paris.cli("host", "list")).output
    assert re.search(rf"{NODE}  -  +read-write  mutual  paris: \d, berlin: \d  db, log", listed)
    assert listed.count(NODE) == 1

    drawn = Text.from_ansi(await asyncio.to_thread(run_on_terminal, 70, "-a", str(sites.paris.state), "host", "list"))
    assert drawn.spans and NODE in drawn.plain and max(map(len, drawn.split())) <= 70


def test_printed_multipath_configuration_is_the_documented_one() -> None:
    assert list_sections()[0].text in (ROOT / "target/docs/multipath.md").read_text()
