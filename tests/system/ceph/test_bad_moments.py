"""Race conditions of Ceph gateways: slow heartbeats, a competing lock holder, and interrupted writes."""

import asyncio
import signal
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import create_autospec

import pytest

from storage_model.errors import UserError
from storage_model.standards.scsi_cdb import PrOutAction
from target.ceph import membership
from target.ceph.gateway import Gateway
from target.ceph.rbd_image import RbdImage
from target.ceph.record import GatewayHeartbeat, GatewayMember
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import RELEASE_6, RESERVE_6, TEST_UNIT_READY, pr_out_cdb
from tests.support.disk_user import GOOD, SECONDS, STANDBY, TRY_AGAIN
from tests.system.ceph.gateways import Gateways, X, Y

pytestmark = [pytest.mark.slow, pytest.mark.suite("ceph")]


@asynccontextmanager
async def gateway_here(gateways: Gateways, tag: int, *, is_exclusive: bool = False) -> AsyncIterator[Gateway]:
    member = GatewayMember("7", [tag], {"write_protected": False, "physical": 512})
    gateway = await Gateway.open(gateways.name, member, 512, is_exclusive=is_exclusive)
    try:
        yield gateway
    finally:
        await gateway.volume.close()


async def test_takeover_waits_while_another_client_holds_the_lock(gateways: Gateways) -> None:
    await gateways.start(1)
    two = await gateways.start(2)
    other = RbdImage(gateways.name)
    await other.open()
    gateways.send(2, signal.SIGSTOP)
    await gateways.arrays[1].end_by(signal.SIGTERM)
    await other.lock()
    gateways.send(2, signal.SIGCONT)
    await wait_until(lambda: "in use by a client" in gateways.arrays[2].log, within=SECONDS, what="its line")
    assert await two.execute(TEST_UNIT_READY) in (GOOD, TRY_AGAIN)
    await other.close()
    await two.until(GOOD)
    assert await two.write(0, X) == GOOD


async def test_dead_gateway_is_detected_despite_slow_heartbeats(
    gateways: Gateways, monkeypatch: pytest.MonkeyPatch
) -> None:
    await gateways.start(1)
    async with gateway_here(gateways, 2) as standby:
        now = membership._now
        write_beat = standby.volume.image.write_heartbeat
        beats: list[GatewayHeartbeat] = []

        async def slowly(beat: GatewayHeartbeat) -> None:
            beats.append(beat)
            await write_beat(beat)

        monkeypatch.setattr(membership, "_now", lambda: now() + 1.1 * len(beats))
        monkeypatch.setattr(standby.volume.image, "write_heartbeat", slowly)
        await gateways.arrays[1].process.kill()
        await wait_until(lambda: standby.membership.is_serving, within=SECONDS, what="the takeover")
        assert list(standby.membership.record.members.values()) == [standby.member]


async def test_fenced_gateway_does_not_report_a_released_reservation(gateways: Gateways) -> None:
    one = await gateways.start(1)
    two = await gateways.start(2)
    assert await one.write(0, X) == await two.execute(RESERVE_6) == GOOD
    gateways.send(1, signal.SIGSTOP)
    await two.until(GOOD)
    assert await two.execute(RELEASE_6) == GOOD
    gateways.send(1, signal.SIGCONT)
    assert await one.write(0, Y) in (STANDBY, TRY_AGAIN)


async def test_all_tg_pt_registers_on_every_gateway_after_a_heartbeat_timeout(gateways: Gateways) -> None:
    await gateways.start(1)
    two = await gateways.start(2)
    await two.keys()
    gateways.send(2, signal.SIGSTOP)
    register = pr_out_cdb(PrOutAction.REGISTER), struct.pack(">QQ4xB3x", 0, 7, 4)
    registered = asyncio.create_task(two.execute(*register))
    await wait_until(lambda: "its heartbeat timed out" in gateways.arrays[1].log, within=SECONDS, what="the silence")
    gateways.send(2, signal.SIGCONT)
    assert (await registered, await two.keys()) == (GOOD, [7, 7])


async def test_a_long_atomic_write_is_rolled_back_in_few_requests(
    gateways: Gateways, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = X * 1000 + bytes(512) + Y * 1000
    (tmp_path / "note").write_bytes(bytes(8) + old)
    gateways.ceph.run("rados", "-p", "rbd", "put", f"{gateways.record}.undo", tmp_path / "note")
    begin = create_autospec(RbdImage.submit, side_effect=RbdImage.submit)
    monkeypatch.setattr(RbdImage, "submit", begin)
    async with gateway_here(gateways, 1) as gateway:
        assert await gateway.volume.read(0, len(old)) == old
    assert [call.args[1] for call in begin.call_args_list].count("aio_write") == 2


async def test_paired_image_rejects_second_gateway_with_the_same_serial_number(gateways: Gateways) -> None:
    async with gateway_here(gateways, 1, is_exclusive=True):
        with pytest.raises(UserError, match="one gateway only"):
            async with gateway_here(gateways, 2):
                pass
