"""The shim that ``pairvol host add`` admits belongs to its host, and is that host's only way to the quorum disk."""

import asyncio
import re
import socket
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from initiator_shim.config import ShimConfig
from initiator_shim.initiator.logical_units import report_luns
from initiator_shim.initiator.session_errors import LoginRefused
from initiator_shim.initiator.transport import IscsiSession, discover
from initiator_shim.pair_client import PairCommandFailed, send_pair_control
from initiator_shim.service import serve_shim
from storage_model.nexus import ITNexus
from storage_model.options.address import Address
from storage_model.options.token import ShimToken
from storage_model.pair.states import Refusal
from storage_model.protocol.pair_cdb import PairControlOut, PairOption, PairOut, encode_claim, name_shim
from target.testing.harness.processes import free_port
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import RELEASE_6, RESERVE_6, RESERVE_10, write_cdb
from tests.support.managed_sites import TIMEOUT_SECONDS, run_module
from tests.support.operated_array import BLOCK
from tests.support.quorum_sites import QUORUM_LUN, QuorumSites, quorum_sites, send
from tests.support.shims import GOOD, RESERVATION_CONFLICT

pytestmark = pytest.mark.sample("none")

NODE = "iqn.2026-11.org.example:node1"
DATA_LUN = 1


@pytest.fixture
async def lab(tmp_path: Path) -> AsyncIterator[QuorumSites]:
    async with quorum_sites(tmp_path) as lab:
        yield lab


async def assert_not_permitted(session: IscsiSession, command: PairControlOut, claim: bytes = b"") -> None:
    command = replace(command, parameter_list_length=len(claim))
    with pytest.raises(PairCommandFailed) as refused:
        await send_pair_control(session, QUORUM_LUN, command, claim, TIMEOUT_SECONDS)
    assert refused.value.refusal is Refusal.NOT_ADMIN


async def assert_shim_fails(pattern: str, *arguments: str) -> None:
    result = await run_module("target", "shim", "--listen", "127.0.0.1:0", *arguments)
    assert (result.status, result.output) == (2, "")
    assert re.fullmatch(f"pairvol: .*{pattern}.*\n", result.error), result.error


async def test_shim_logs_a_win_but_not_its_renewals(lab: QuorumSites) -> None:
    node = await lab.add_host("node1", "berlin")
    session = await node.log_in()
    assert [await send(session, RESERVE_6) for _ in range(3)] == [GOOD] * 3
    await node.shim.stop()
    assert node.shim.log.count("won epoch") == 1


async def test_shim_logs_a_repeated_refusal_once_and_names_the_site_of_the_owner(lab: QuorumSites) -> None:
    owner = await (await lab.add_host("node1", "berlin")).log_in()
    rival = await lab.add_host("node2", "paris")
    assert await send(owner, RESERVE_6) == GOOD
    await lab.run("pair wait quorum in-sync", "paris")
    session = await rival.log_in()
    assert [await send(session, RESERVE_6) for _ in range(5)] == [RESERVATION_CONFLICT] * 5
    await rival.shim.stop()
    assert rival.shim.log.count("refused in epoch") == 1
    assert "at berlin was the owner" in rival.shim.log


async def test_trace_of_a_standalone_shim_has_each_step_of_a_reserve(lab: QuorumSites) -> None:
    node = await lab.add_host("node2", "paris", shim_options="--trace cdb")
    session = await node.log_in()
    assert await send(session, RESERVE_6) == GOOD
    await node.shim.stop()

    lines = (line for line in node.shim.log.splitlines() if "shim at paris: " in line)
    for pattern in (
        "node2 LUN 0 RESERVE: granted by the array, and held for arbitration",
        r"REPORT STATUS \[c0 .*: GOOD: S-VOL",
        r"SWAP RESYNC \[c1 .*: GOOD",
        "node2 LUN 0 RESERVE: GOOD to the host",
    ):
        assert any(re.search(pattern, line) for line in lines), (pattern, node.shim.log)


async def test_host_reserves_the_quorum_disk_only_through_its_shim(lab: QuorumSites) -> None:
    await lab.run("volume add data 8M --active-passive")
    node1 = await lab.add_host("node1", "berlin", "--volume quorum data")
    node2 = await lab.add_host("node2", "paris", "--volume quorum --mutual")
    for site in (lab.sites.paris, lab.sites.berlin):
        direct = await node1.log_in(site)
        assert [await send(direct, cdb) for cdb in (RESERVE_6, RESERVE_10)] == [RESERVATION_CONFLICT] * 2
    assert await send(direct, RESERVE_6, lun=DATA_LUN) == GOOD
    assert await send(direct, RELEASE_6, lun=DATA_LUN) == GOOD

    relayed = await node1.log_in()
    await lab.run("host set node1 --address 127.0.0.0/8")  # a reload must not forget which sessions are relayed
    assert await send(direct, RESERVE_6) == RESERVATION_CONFLICT
    assert await send(relayed, RESERVE_6) == GOOD
    assert await send(relayed, RESERVE_6, lun=DATA_LUN) == GOOD
    assert await send(await node2.log_in(), RESERVE_6) == RESERVATION_CONFLICT
    assert lab.sites.paris.log.count("only through the host's shim") == 1


@pytest.mark.slow
async def test_write_that_bypasses_the_shim_does_not_inherit_the_ownership(lab: QuorumSites) -> None:
    node1 = await lab.add_host("node1", "berlin")
    first = await node1.log_in()
    assert await send(first, RESERVE_6) == GOOD
    first.close()

    async def is_armed() -> bool:
        return (await lab.sites.berlin.status(QUORUM_LUN)).is_armed

    await wait_until(is_armed, within=TIMEOUT_SECONDS)  # the array has seen the end of the session
    assert await send(await node1.log_in(lab.sites.berlin), write_cdb(0, 1), bytes(BLOCK)) == RESERVATION_CONFLICT
    assert await send(await node1.log_in(), write_cdb(0, 1), bytes(BLOCK)) == GOOD


async def test_host_reserves_an_exported_snapshot_through_its_shim(lab: QuorumSites) -> None:
    node1 = await lab.add_host("node1", "berlin")
    await lab.run("volume add data 8M --local")
    await lab.run("snapshot create data monday")
    await lab.run("snapshot export data monday --host node1")
    session = await node1.log_in()
    (export_lun,) = set(await report_luns(session, TIMEOUT_SECONDS)) - {QUORUM_LUN}
    assert await send(session, RESERVE_6, lun=export_lun) == GOOD


async def test_shim_neither_relays_nor_claims_for_another_host_at_its_address(lab: QuorumSites) -> None:
    node1 = await lab.add_host("node1", "berlin")
    node2 = await lab.add_host("node2", "berlin")
    with pytest.raises(LoginRefused, match="authorization failure"):
        await node2.log_in(node1.shim)
    await wait_until(lambda: f"this shim serves only {node1.iqn}" in node1.shim.log)

    assert await send(await node2.log_in(), RESERVE_6) == GOOD
    owner = (await lab.sites.berlin.status(QUORUM_LUN)).owner
    assert owner is not None
    control = await replace(node1, iqn=name_shim(node1.iqn)).log_in(lab.sites.berlin)
    for action in (PairOut.RESYNC, PairOut.WITHDRAW):
        await assert_not_permitted(control, PairControlOut(action), encode_claim(owner))
    with pytest.raises(LoginRefused, match="authentication failure"):
        await replace(node1, iqn=name_shim(node2.iqn)).log_in(lab.sites.berlin)


async def test_only_the_owner_may_split_and_only_the_quorum_disk(lab: QuorumSites) -> None:
    node1 = await lab.add_host("node1", "berlin")
    node2 = await lab.add_host("node2", "paris")
    owner = await node1.log_in()
    rival = await node2.log_in()
    assert await send(owner, RESERVE_6) == GOOD
    await lab.run("pair wait quorum in-sync")

    split = PairControlOut(PairOut.SPLIT)
    await assert_not_permitted(rival, split)
    await assert_not_permitted(await node1.log_in(), split)  # the same name, but not the owner's session
    await assert_not_permitted(await node1.log_in(lab.sites.berlin), split)
    await assert_not_permitted(owner, PairControlOut(PairOut.DELETE))
    for option in (PairOption.GROUP, PairOption.S_VOL_WRITABLE):
        await assert_not_permitted(owner, replace(split, options=option))
    await send_pair_control(owner, QUORUM_LUN, split, b"", TIMEOUT_SECONDS)
    assert await send(rival, RESERVE_6) == GOOD
    await assert_not_permitted(owner, split)


async def test_host_add_prints_the_shim_and_the_login_through_it(lab: QuorumSites) -> None:
    berlin = lab.sites.berlin
    paris = lab.sites.paris
    refused = await berlin.cli("host", "add", NODE, "--volume", "quorum")
    assert refused.status == 2 and refused.error.endswith("add --near berlin or --near paris\n")
    assert "shim" not in await lab.run(f"host add {NODE}-reader --volume quorum --read-only")

    login = re.compile(r"-T (\S+) -p (\S+),\d+")
    text = await lab.run(f"host add {NODE} --volume quorum --near paris")
    (command,) = re.findall(r"^echo \w+ \| pairvol shim --systemd --quorum-only -$", text, re.MULTILINE)
    assert login.findall(text) == [(paris.iqn, "127.0.0.1:3261")]
    assert "PAIRVOL" not in await lab.run("host set node1 --script"), "the host needs no multipath settings"

    await lab.run("volume add data 8M --active-passive")
    text = await lab.run("host set node1 --volume data")
    assert login.findall(text) == [
        (berlin.iqn, f"127.0.0.1:{berlin.port}"),
        (paris.iqn, "127.0.0.1:3261"),
        (paris.iqn, f"127.0.0.1:{paris.port}"),
    ]
    assert command in text
    script = await lab.run("host set node1 --script")
    assert re.findall(r'"\$@" (\w+) 3\w+ (\w+)', script) == [("quorum", "quorum"), ("data", "data")]


async def test_discovery_through_the_shim_lists_no_path_around_it(lab: QuorumSites) -> None:
    node = await lab.add_host("node1", "paris", "--volume quorum")
    assert await discover(*node.shim.address, node.iqn) == [(lab.sites.paris.iqn, [f"127.0.0.1:{node.shim.port},2"])]


async def test_refused_shim_prints_one_line_with_the_fix(lab: QuorumSites) -> None:
    await lab.run("volume add data 8M --local")
    node1 = await lab.add_host("node1", "berlin", "--volume quorum data")
    await assert_shim_fails("mistyped or incomplete; run pairvol host add", node1.token[:-1])
    await assert_shim_fails("a join token, not a shim token", lab.sites.berlin.settings["token"])
    await assert_shim_fails("the token that pairvol host add prints", "--array", f"127.0.0.1:{lab.sites.berlin.port}")
    await assert_shim_fails(
        "another array.*; omit --array", node1.token, "--array", f"127.0.0.1:{lab.sites.paris.port}"
    )

    (token,) = re.findall(r"echo (ps1\w+)", await lab.run("host set node1 --new-secret"))
    await assert_shim_fails(f"refused the token: authentication failure; pairvol host add {NODE}", node1.token)
    await lab.run("volume remove quorum --erase")  # a running shim does not count as a user
    await assert_shim_fails("has no quorum disk", token)
    await lab.run("host remove node1")
    await assert_shim_fails("refused the token: authorization failure", token)


async def test_shim_starts_at_another_address_of_its_own_array(lab: QuorumSites) -> None:
    token = ShimToken.decode((await lab.add_host("node1", "berlin")).token)
    for address in (Address("localhost", token.array.port), Address("127.0.0.1", free_port())):
        config = ShimConfig.from_token(replace(token, array=address))
        async with serve_shim(replace(config, listen=Address("127.0.0.1", 0), array=token.array)) as urls:
            assert urls


async def test_shim_starts_after_its_quorum_disk_has_become_active_active(lab: QuorumSites) -> None:
    node1 = await lab.add_host("node1", "berlin")
    await node1.shim.stop()
    await lab.run("volume set quorum --active-active --force")

    await node1.shim.start()
    assert await send(await node1.log_in(), RESERVE_6) == GOOD


async def test_reserve_of_a_read_only_host_conflicts_and_leaves_no_reservation(lab: QuorumSites) -> None:
    node1 = await lab.add_host("node1", "berlin")
    node2 = await lab.add_host("node2", "berlin")
    await lab.run("host set node1 --read-only --force")
    assert await send(await node1.log_in(), RESERVE_6) == RESERVATION_CONFLICT
    assert await send(await node2.log_in(), RESERVE_6) == GOOD

    control = await replace(node1, iqn=name_shim(node1.iqn)).log_in(lab.sites.berlin)
    claim = encode_claim(ITNexus(node1.iqn, b"\x80" * 6))
    withdraw = PairControlOut(PairOut.WITHDRAW, parameter_list_length=len(claim))
    await send_pair_control(control, QUORUM_LUN, withdraw, claim, TIMEOUT_SECONDS)


async def test_shim_of_a_read_only_host_does_not_start(lab: QuorumSites) -> None:
    node1 = await lab.add_host("node1", "berlin")
    node2 = await lab.add_host("node2", "berlin")
    assert await send(await node2.log_in(), RESERVE_6) == GOOD
    await lab.run("host set node1 --read-only --force")
    await assert_shim_fails(f"is read-only.*pairvol host set {NODE} --no-read-only", node1.token)


async def test_host_set_announces_the_logout_from_the_former_shim(lab: QuorumSites) -> None:
    removal = "must log out of its old shim"
    assert removal not in await lab.run(f"host add {NODE} --volume quorum --near berlin")
    assert removal not in await lab.run("host set node1 --near berlin")

    text = await lab.run("host set node1 --near paris")
    assert removal in text and "pairvol shim --systemd" in text

    text = await lab.run("host set node1 --read-only")
    assert removal in text and f"-p 127.0.0.1:{lab.sites.paris.port}," in text
    assert "pairvol shim" not in text


async def test_removal_of_a_shim_names_its_host(lab: QuorumSites) -> None:
    await lab.run(f"host add {NODE} --volume quorum --near berlin")
    refused = await lab.sites.berlin.cli("host", "remove", name_shim(NODE))
    assert refused.status == 2 and f"is the shim of {NODE}" in refused.error
    refused = await lab.sites.berlin.cli("host", "add", name_shim(NODE))
    assert refused.status == 2 and "add its host instead" in refused.error


async def test_target_name_in_capitals_does_not_disturb_the_control_session(lab: QuorumSites) -> None:
    node = await lab.add_host("node1", "berlin")
    target = node.shim.iqn.upper()
    for name in (target, "iqn.2026-11.org.example:unknown"):
        with pytest.raises(LoginRefused):
            await IscsiSession.connect(*node.shim.address, name, node.iqn)

    session = await IscsiSession.connect(*node.shim.address, target, node.iqn, chap=node.chap)
    assert await send(session, RESERVE_6) == GOOD
    await session.logout()
    assert lab.sites.berlin.log.count(f"({name_shim(node.iqn)})") == 1, "the shim logs in only at its start"


async def test_shim_keeps_its_port_until_its_array_returns(lab: QuorumSites) -> None:
    node = await lab.add_host("node1", "berlin")
    await node.shim.stop()
    await lab.sites.berlin.stop()

    port = free_port()
    node.shim.arguments = [node.token, f"--listen=127.0.0.1:{port}"]
    starting = asyncio.create_task(node.shim.start())
    await wait_until(lambda: "waiting for the array" in node.shim.log, within=TIMEOUT_SECONDS)
    with pytest.raises(OSError, match="in use"):
        socket.create_server(("127.0.0.1", port))

    await lab.sites.berlin.start()
    await starting
    assert await report_luns(await node.log_in(), TIMEOUT_SECONDS) == [QUORUM_LUN]
