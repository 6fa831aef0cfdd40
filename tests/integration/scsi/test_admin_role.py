"""The administrator role: with access rules, hosts get no pair control, and shims only what arbitration needs."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from ipaddress import ip_network
from types import SimpleNamespace
from typing import Any

import pytest

from initiator_shim.arbitration import arbitrate
from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.pair_client import PairCommandFailed, send_pair_control
from storage_model.nexus import ITNexus
from storage_model.pair.states import Refusal
from storage_model.protocol.pair_cdb import SHIM_INITIATOR_NAME, PairControlOut, PairOption, PairOut, encode_claim
from target.iscsi.access import AccessControl, AccessRule
from target.iscsi.portal import IscsiPortal
from target.scsi.device_server import DeviceServer
from target.scsi.unit.logical_unit import LogicalUnit, UnitIdentity
from target.scsi.unit.lun_mask import NO_RULES, LunMask, Privilege, Role
from target.volumes.memory_volume import MemoryVolume
from tests.support.fake_pair import RecordingPair
from tests.support.iscsi_driver import IQN, TARGET

pytestmark = pytest.mark.sample("none")

QUORUM = 0
DATA = 1
ISID = bytes.fromhex("800000000001")
ADMIN, HOST, REMOTE_HOST = (f"iqn.2026-11.org.example:{name}" for name in ("admin", "host", "remote"))
SHIM = SHIM_INITIATOR_NAME.format("node1")
RULES = (
    AccessRule(ADMIN, mask=LunMask(role=Role.ADMIN)),
    AccessRule(HOST, mask=LunMask()),
    AccessRule(REMOTE_HOST, (ip_network("192.0.2.7"),), LunMask()),
    AccessRule(SHIM, mask=LunMask()),
)


class Bench:
    def __init__(self, cleanup: AsyncExitStack) -> None:
        self.pairs: list[Any] = [RecordingPair("q", is_quorum=True), RecordingPair("d")]
        self.units = {
            lun: LogicalUnit(lun, MemoryVolume(1 << 20, 512), UnitIdentity(f"30095-{lun}"), pair)
            for lun, pair in enumerate(self.pairs)
        }
        server = DeviceServer(self.units)
        self.portal = IscsiPortal(TARGET, server, access=AccessControl(RULES))
        server.transports.add(self.portal)
        self._cleanup = cleanup

    async def log_in(self, name: str) -> IscsiSession:
        host, _, port = self.portal.addresses[0].rpartition(":")
        session = await IscsiSession.connect(host, int(port), IQN, name, ISID, 30)
        self._cleanup.callback(session.close)
        return session


@pytest.fixture
async def bench() -> AsyncIterator[Bench]:
    async with AsyncExitStack() as cleanup:
        bench = Bench(cleanup)
        cleanup.push_async_callback(bench.portal.stop)
        await bench.portal.start("127.0.0.1:0")
        yield bench


async def is_allowed(
    session: IscsiSession, action: PairOut, claimant: str = "", options: PairOption = PairOption.NONE, lun: int = QUORUM
) -> bool:
    claim = encode_claim(ITNexus(claimant, ISID)) if claimant else b""
    try:
        await send_pair_control(session, lun, PairControlOut(action, options, None, 0, len(claim)), claim, 30)
    except PairCommandFailed as refused:
        if refused.refusal is not Refusal.NOT_ADMIN:
            raise
        return False
    return True


async def test_host_gets_no_pair_control_even_with_a_claim_for_itself(bench: Bench) -> None:
    host = await bench.log_in(HOST)
    assert not any([await is_allowed(host, action, claimant) for action in PairOut for claimant in ("", HOST)])
    assert not bench.pairs[QUORUM].requests


@pytest.mark.parametrize(
    ("mask", "privileges"),
    [
        (LunMask(), set()),
        (NO_RULES, {Privilege.MONITOR, Privilege.CONTROL_PAIRS}),
        (LunMask(read_only=True, role=Role.ADMIN), {Privilege.MONITOR}),
        (LunMask(frozenset(), role=Role.ADMIN), set(Privilege)),
    ],
)
def test_privileges_of_each_role(mask: LunMask, privileges: set[Privilege]) -> None:
    assert set(filter(mask.permits, Privilege)) == privileges


async def test_role_of_an_open_session_follows_a_reload(bench: Bench) -> None:
    admin = await bench.log_in(ADMIN)
    for rules, expected in ((RULES, True), ((AccessRule(ADMIN, mask=LunMask()),), False), ((), True)):
        bench.portal.access.rules = rules
        bench.portal.recheck_access((0, 1))
        assert await is_allowed(admin, PairOut.SPLIT) is expected


async def test_shim_arbitrates_for_a_host_on_its_machine(bench: Bench) -> None:
    shim = await bench.log_in(SHIM)
    _ = await bench.log_in(HOST)
    deadline: Any = SimpleNamespace(remaining=lambda: 30.0)
    assert (await arbitrate(shim, ITNexus(HOST, ISID), QUORUM, deadline, lambda: True)).has_won
    assert bench.units[QUORUM].reservation.holder == ITNexus(HOST, ISID)
    assert await is_allowed(shim, PairOut.WITHDRAW, HOST)
    assert bench.units[QUORUM].reservation.holder is None


async def test_shim_gets_nothing_but_plain_claims_on_quorum_volumes(bench: Bench) -> None:
    shim = await bench.log_in(SHIM)
    _ = await bench.log_in(HOST)
    others = set(PairOut) - {PairOut.RESYNC, PairOut.SWAP_RESYNC, PairOut.WITHDRAW}
    assert not any([await is_allowed(shim, action, HOST) for action in others])
    assert not any([await is_allowed(shim, PairOut.RESYNC, HOST, option) for option in PairOption])
    assert not await is_allowed(shim, PairOut.RESYNC)
    assert not await is_allowed(shim, PairOut.RESYNC, HOST, lun=DATA)
    assert not any(pair.requests for pair in bench.pairs)


async def test_shim_may_withdraw_but_not_claim_for_a_host_that_has_logged_out(bench: Bench) -> None:
    shim = await bench.log_in(SHIM)
    assert not await is_allowed(shim, PairOut.RESYNC, HOST)
    assert await is_allowed(shim, PairOut.WITHDRAW, HOST)


async def test_shim_cannot_act_for_a_host_on_another_machine(bench: Bench) -> None:
    shim = await bench.log_in(SHIM)
    _ = await bench.log_in(HOST)
    next(each for each in bench.portal.logged_in if each.nexus == ITNexus(HOST, ISID)).host = "192.0.2.8"
    for claimant in (HOST, REMOTE_HOST):
        assert not await is_allowed(shim, PairOut.RESYNC, claimant)
        assert not await is_allowed(shim, PairOut.WITHDRAW, claimant)
