"""Two gateways that present one RBD image as one logical unit, with active/standby failover."""

import asyncio
import itertools
import json
import signal
import struct
import time
from datetime import datetime

import pytest

from initiator_shim.named_commands import build_command
from storage_model.standards.scsi_cdb import PrOutAction
from storage_model.standards.scsi_target_port_groups import AccessState
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import RELEASE_6, RESERVE_6, TEST_UNIT_READY, read_cdb
from tests.support.cli import cli
from tests.support.disk_user import CONFLICT, GOOD, SECONDS, STANDBY, TRY_AGAIN, DiskUser, result_of
from tests.system.ceph.gateways import Gateways, X, Y

pytestmark = [pytest.mark.slow, pytest.mark.suite("ceph")]
STANDS_BY = 2


async def set_active(host: DiskUser, group: int) -> None:
    states = struct.pack(">4xBxH", AccessState.ACTIVE_OPTIMIZED, group)
    assert await host.execute(build_command("SET TARGET PORT GROUPS", write=states).cdb, states) == GOOD


async def test_gateways_present_one_lu_with_active_and_standby_paths(gateways: Gateways) -> None:
    one = await gateways.start(1)
    two = await gateways.start(2)
    assert await one.serial() == await two.serial()
    assert await one.write(0, X) == GOOD
    assert (await two.write(0, Y), await two.execute(TEST_UNIT_READY)) == (STANDBY, STANDBY)
    assert await two.groups() == {1: AccessState.ACTIVE_OPTIMIZED, 2: STANDS_BY}
    port = gateways.arrays[2].address[1]
    assert f"rbd:{gateways.image} (standby)" in (await cli(port, "status", "-v"))[1]
    assert await cli(port, "volume", "activate", "0") == (0, "volume volume0: this gateway is now active\n", "")
    assert not json.loads((await cli(port, "volume", "activate", "0", "--json"))[1])["is_changed"]
    assert result_of(await one.session.execute(0, TEST_UNIT_READY)) == (6, 0x2A06)
    assert (await one.groups(), await two.read(0)) == ({1: STANDS_BY, 2: AccessState.ACTIVE_OPTIMIZED}, X)
    await gateways.arrays[2].end_by(signal.SIGTERM)
    await one.until(GOOD)
    assert await one.write(0, Y) == GOOD and "breaking" not in gateways.arrays[1].log


async def test_switching_gateways_under_io_loses_no_write(gateways: Gateways) -> None:
    paths = [await gateways.start(1), await gateways.start(2)]
    lbas = itertools.count()
    acked: dict[int, float] = {}
    moving = True

    async def write() -> None:
        path_cycle = itertools.cycle(paths)
        path = next(path_cycle)
        while moving:
            lba = next(lbas)
            while (end := await path.write(lba, lba.to_bytes(8) * 64)) != GOOD:
                assert end in (STANDBY, TRY_AGAIN)
                path = next(path_cycle)
            acked[lba] = time.monotonic()

    async def some_more() -> None:
        before = len(acked)
        await wait_until(lambda: len(acked) > before + 30, within=SECONDS, what="writes")

    async with asyncio.TaskGroup() as writers:
        for _ in range(8):
            _writing = writers.create_task(write())
        for group in (2, 1) * 10:
            await set_active(paths[group - 1], group)
            await some_more()
        moving = False
    print(f"longest silence: {max(b - a for a, b in itertools.pairwise(acked.values())):.2f} s")
    assert gateways.content()[: len(acked) * 512] == b"".join(lba.to_bytes(8) * 64 for lba in sorted(acked))


@pytest.mark.suite("hosts")
@pytest.mark.parametrize("fate", [signal.SIGKILL, signal.SIGSTOP], ids=lambda fate: fate.name)
async def test_the_standby_takes_over_with_the_reservations(fate: signal.Signals, gateways: Gateways) -> None:
    one = await gateways.start(1)
    two = await gateways.start(2)
    unregistered = await gateways.user(2, "stranger")
    assert await one.reserve_out(PrOutAction.REGISTER, 0, 1) == GOOD
    assert await two.reserve_out(PrOutAction.REGISTER, 0, 2) == GOOD
    assert await one.reserve_out(PrOutAction.RESERVE, 1) == await one.write(0, X) == GOOD
    gateways.send(1, fate)
    began = time.monotonic()
    await two.until(GOOD)
    assert await two.write(1, Y) == GOOD
    print(f"taken over after {time.monotonic() - began:.2f} s")
    assert (await two.read(0), await two.keys(), await unregistered.write(0, Y)) == (X, [1, 2], CONFLICT)


async def test_resumed_gateway_neither_writes_nor_returns_stale_data(gateways: Gateways) -> None:
    one = await gateways.start(1)
    two = await gateways.start(2)
    assert await one.write(0, X) == GOOD
    gateways.send(1, signal.SIGSTOP)
    await two.until(GOOD)
    assert await two.write(0, Y) == await two.write(65536, Y) == GOOD
    late = asyncio.gather(one.session.execute(0, read_cdb(65536, 1), b"", 512, SECONDS), one.write(0, X))
    assert await two.read(0) == Y  # gives both commands time to arrive
    gateways.send(1, signal.SIGCONT)
    read, written = await late
    assert GOOD not in (result_of(read), written)

    async def is_back() -> bool:
        return await two.groups() == await one.groups() == {1: STANDS_BY, 2: AccessState.ACTIVE_OPTIMIZED}

    await wait_until(is_back, within=SECONDS, what="it stands by")
    await set_active(one, 1)
    assert await one.read(0) == Y
    client = gateways.arrays[2].log.split("former gateway at ")[1].split()[0]
    until = gateways.ceph.run("ceph", "osd", "blocklist", "ls").split(client)[1].split()[0]
    assert datetime.fromisoformat(until).timestamp() > time.time() + 86400


async def test_a_host_is_fenced_through_the_standby(gateways: Gateways) -> None:
    one = await gateways.start(1)
    two = await gateways.start(2)
    for _ in range(10):
        registrations = one.reserve_out(PrOutAction.REGISTER, 0, 1), two.reserve_out(PrOutAction.REGISTER, 0, 2)
        assert set(await asyncio.gather(*registrations)) == {GOOD}
        assert await one.reserve_out(PrOutAction.RESERVE, 1) == await one.write(0, X) == GOOD
        assert await two.reserve_out(PrOutAction.PREEMPT_AND_ABORT, 2, 1) == GOOD
        assert await one.write(0, Y) == CONFLICT
        assert await one.keys() == [2] and await two.reserve_out(PrOutAction.REGISTER, 2, 0) == GOOD


async def test_fencing_is_not_confirmed_while_a_frozen_gateway_could_write(gateways: Gateways) -> None:
    one = await gateways.start(1)
    two = await gateways.start(2)
    assert await one.reserve_out(PrOutAction.REGISTER, 0, 1) == GOOD
    assert await two.reserve_out(PrOutAction.REGISTER, 0, 2) == GOOD
    gateways.send(1, signal.SIGSTOP)
    assert await two.reserve_out(PrOutAction.PREEMPT_AND_ABORT, 2, 1) == GOOD
    assert await two.groups() == {2: AccessState.ACTIVE_OPTIMIZED}


async def test_concurrent_reserve_has_one_winner_until_its_gateway_or_session_is_lost(gateways: Gateways) -> None:
    hosts = [await gateways.start(1), await gateways.start(2)]
    for _ in range(10):
        ends = await asyncio.gather(*(host.execute(RESERVE_6) for host in hosts))
        assert set(ends) == {GOOD, CONFLICT}
        assert await hosts[ends.index(GOOD)].execute(RELEASE_6) == GOOD
    guest = await gateways.user(2, "guest")
    assert (await guest.execute(RESERVE_6), await hosts[0].write(0, X)) == (GOOD, CONFLICT)
    await guest.session.logout()
    assert await hosts[0].execute(RESERVE_6) == GOOD
    gateways.send(1, signal.SIGKILL)
    await hosts[1].until(GOOD)
    assert await hosts[1].execute(RESERVE_6) == GOOD


async def test_stop_state_and_sanitize_carry_over_to_the_other_gateway(gateways: Gateways) -> None:
    one = await gateways.start(1, "--background-rate", "1M")
    two = await gateways.start(2)
    assert await two.execute(build_command("START STOP UNIT", start=False).cdb) == GOOD
    assert await one.write(0, X) == (2, 0x0402)
    assert await one.execute(build_command("START STOP UNIT", start=True).cdb) == GOOD
    assert (
        await one.execute(build_command("SANITIZE/OVERWRITE", immed=True, parameter_list_length=5).cdb, b"\1\0\0\1z")
        == GOOD
    )
    gateways.send(1, signal.SIGKILL)

    async def first_read() -> bytes:
        return bytes((await two.session.execute(0, read_cdb(131071, 1), b"", 512, SECONDS)).data_in)

    assert await wait_until(first_read, within=SECONDS, what="a read") == b"z" * 512
    await wait_until(
        lambda: "overwriting completed" in gateways.arrays[2].log, within=SECONDS, what="its end at the other one"
    )
    assert set(gateways.content()) == set(b"z")


async def test_reserve_lost_with_a_frozen_gateway_raises_unit_attention(gateways: Gateways) -> None:
    one = await gateways.start(1)
    two = await gateways.start(2)
    assert await one.execute(RESERVE_6) == GOOD
    gateways.send(1, signal.SIGSTOP)
    await two.until(GOOD)
    gateways.send(1, signal.SIGCONT)

    async def gets_reset_attention() -> bool:
        return result_of(await one.session.execute(0, TEST_UNIT_READY)) == (6, 0x2903)

    await wait_until(gets_reset_attention, within=SECONDS, what="the unit attention")
