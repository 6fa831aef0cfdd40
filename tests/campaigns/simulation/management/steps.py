"""The steps that scenarios share: host I/O, failures, and queries of health and advice."""

import asyncio
import json
import os
from collections.abc import Callable, Coroutine
from typing import Any

from initiator_shim.initiator.chap import ChapCredentials
from initiator_shim.initiator.command_executor import execute_with_ua_retry
from initiator_shim.initiator.transport import IscsiSession
from storage_model.options.address import split_address
from storage_model.options.secret import Secret
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.process.locations import ISCSI_SOCKET
from storage_model.protocol.pair_cdb import ADMIN_INITIATOR_NAME
from storage_model.standards.scsi_task import ScsiStatus
from tests.campaigns.simulation.event_loop import Process
from tests.campaigns.simulation.management.world import START_SECONDS, VAULT, World
from tests.support.cdbs import SYNCHRONIZE_CACHE, read_cdb, write_cdb
from tests.support.operated_array import BLOCK

type Scenario = Callable[[World], Coroutine[Any, Any, None]]
type HostSettings = dict[str, Any]
"""The output of ``host add --json``."""
SIZE_BYTES = 1 << 20
_STEP_BYTES = 4 * REGION_BYTES
SETTLE_SECONDS = 20.0
_TIMEOUT_SECONDS = 5.0
GOOD_DATA = b"g" * SIZE_BYTES
BAD_DATA = b"b" * SIZE_BYTES
NEW_DATA = b"n" * SIZE_BYTES


async def query(world: World, command: str, site: str = "berlin") -> Any:
    return json.loads((await world.pairvol(f"{command} --json", site)).output)


async def log_in(world: World, site: str, host: HostSettings | None) -> IscsiSession:
    """Open another session of ``host`` at the portal of ``site``, or else one of the administrator."""
    isid = b"\x80" + os.urandom(5)
    if host is None:
        path = str(world.machines[site].disk.root / ISCSI_SOCKET)
        return await IscsiSession.connect(path, 0, None, ADMIN_INITIATOR_NAME, isid, _TIMEOUT_SECONDS)

    (entry,) = (each for each in host["sites"] if each["site"] == site)
    address = split_address(entry["portals"][0]["address"])
    chap = ChapCredentials(host["chap"]["user"], Secret(host["chap"]["secret"].encode()))
    return await IscsiSession.connect(*address, entry["target"], host["name"], isid, _TIMEOUT_SECONDS, chap=chap)


async def _transfer(
    world: World, name: str, site: str, data: bytes | None, host: HostSettings | None = None, *, flushes: bool = False
) -> bytes | None:
    """Write ``data`` to a volume, or read it. Return None if the array refuses that."""

    async def run() -> bytes | None:
        session = await log_in(world, site, host)
        found = b""
        try:
            for start in range(0, SIZE_BYTES, _STEP_BYTES):
                cdb = (read_cdb if data is None else write_cdb)(start // BLOCK, _STEP_BYTES // BLOCK)
                piece = b"" if data is None else data[start : start + _STEP_BYTES]
                outcome = await execute_with_ua_retry(
                    session, lun, cdb, piece, _STEP_BYTES - len(piece), _TIMEOUT_SECONDS
                )
                if flushes and outcome.status == ScsiStatus.GOOD:
                    outcome = await execute_with_ua_retry(session, lun, SYNCHRONIZE_CACHE, b"", 0, _TIMEOUT_SECONDS)
                if outcome.status != ScsiStatus.GOOD:
                    return None
                found += bytes(outcome.data_in)
        finally:
            await session.logout()
        return found

    lun = world.machines[site].array.volumes.groups.members[name].lun
    return await Process("host", world.network.machine("host"), world.loop).start(run())


async def fill(
    world: World,
    name: str,
    data: bytes,
    site: str = "berlin",
    host: HostSettings | None = None,
    *,
    flushes: bool = False,
) -> None:
    assert await _transfer(world, name, site, data, host, flushes=flushes) is not None


async def is_writable(world: World, name: str, site: str, host: HostSettings | None = None) -> bool:
    return await _transfer(world, name, site, NEW_DATA, host) is not None


async def has_data(world: World, name: str, data: bytes | None, site: str = "berlin") -> bool:
    """Return True if hosts read ``data``, or are refused if that is None."""
    return await _transfer(world, name, site, None) == data


async def back_up(world: World, name: str, *volumes: str) -> None:
    """Give the volumes of ``name`` a recovery point with the good data, and then the bad data."""
    token = await world.start_vault()
    await world.must("pair swap db")
    for volume in volumes or (name,):
        await fill(world, volume, GOOD_DATA)
    await world.must(f"backup add {name} {token} --every 52w")
    await asyncio.sleep(START_SECONDS)
    for volume in volumes or (name,):
        await fill(world, volume, BAD_DATA)


async def lose_file(world: World, site: str, *names: str) -> None:
    await world.sites[site].stop()
    for name in names:
        (world.sites[site].disk.root / f"{name}.img").unlink()
    world.sites[site].start()
    await asyncio.sleep(SETTLE_SECONDS)


async def kill(world: World, site: str) -> None:
    world.machines[site].freeze(loses_power=False)()
    await asyncio.sleep(SETTLE_SECONDS)


async def list_snapshots(world: World, site: str = "berlin") -> list[str]:
    listed = (await query(world, "snapshot list", site))["snapshots"]
    return [each["snapshot"] for each in listed if each["state"] == "valid"]


async def list_advice(world: World, site: str = "berlin") -> list[str]:
    return [fix["command"] for each in (await query(world, "health", site))["findings"] for fix in each["fixes"]]


async def find_advice(world: World, start: str, site: str = "berlin") -> str:
    """Return the only advised command that begins with ``start``, without the program's name."""
    advice = await list_advice(world, site)
    found = {each for each in advice if each.startswith(f"pairvol {start}")}
    assert len(found) == 1, advice
    return found.pop().removeprefix("pairvol ")


async def expect_refusal(world: World, line: str, text: str, site: str = "berlin") -> None:
    for option in (" --dry-run", ""):
        reply = await world.pairvol(line + option, site)
        assert reply.status and text in reply.error, reply


async def expect_loss(world: World, line: str, text: str, site: str = "berlin") -> None:
    reply = await world.pairvol(line, site)
    assert reply.status and text in reply.error and "repeat it with --accept" in reply.error, reply


async def list_points(world: World, name: str) -> dict[str, str]:
    """Return the reason why the vault keeps each point, by the name of the point."""
    return {each["point"]: each["kept"] for each in (await query(world, f"backup list {name}", VAULT))["points"]}


async def list_kinds(world: World, site: str) -> set[str]:
    return {each["kind"] for each in (await query(world, "health", site))["findings"]}
