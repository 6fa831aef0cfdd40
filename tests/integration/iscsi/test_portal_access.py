"""Access rules at the portal: LUN masks limit commands and resets, and revoking access ends a session."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import replace

import pytest

from storage_model.options.secret import Secret
from storage_model.standards.iscsi_pdu import (
    AsyncMessagePdu,
    DataOutPdu,
    LoginResponsePdu,
    R2TPdu,
    ScsiCommandPdu,
    ScsiResponsePdu,
    TaskManagementRequestPdu,
    TaskManagementResponsePdu,
    lun_to_bytes,
)
from storage_model.standards.scsi_task import TaskFunctionResponse
from target.iscsi.access import AccessControl, AccessRule
from target.iscsi.chap import ChapAccount
from target.iscsi.portal import IscsiPortal
from target.scsi.device_server import DeviceServer
from target.scsi.unit.logical_unit import LogicalUnit, UnitIdentity
from target.scsi.unit.lun_mask import LunMask
from target.volumes.memory_volume import MemoryVolume
from tests.support.cdbs import RESERVE_6, write_cdb
from tests.support.chap_login import counting_bytes
from tests.support.iscsi_driver import IQN, TARGET
from tests.support.raw_initiator import RawInitiator

pytestmark = pytest.mark.sample("none")

MASKED = "iqn.2026-11.org.example:masked"
ALL = "iqn.2026-11.org.example:all"
RULES = (AccessRule(MASKED, mask=LunMask(frozenset({1}))), AccessRule(ALL))
WRITE = ScsiCommandPdu(
    write=True,
    lun=lun_to_bytes(0),
    cdb=write_cdb(0, 8).ljust(16, b"\0"),
    expected_data_transfer_length=4096,
)
"""A write of eight blocks without immediate data, so that the target sends an R2T."""
type LogIn = Callable[[str], Awaitable[RawInitiator]]


@pytest.fixture
def access() -> AccessControl:
    return AccessControl(RULES, counting_bytes())


@pytest.fixture
async def portal(access: AccessControl) -> AsyncIterator[IscsiPortal]:
    units = {lun: LogicalUnit(lun, MemoryVolume(1 << 20, 512), UnitIdentity(f"30095-{lun}")) for lun in (0, 1)}
    server = DeviceServer(units)
    portal = IscsiPortal(TARGET, server, access=access)
    server.transports.add(portal)
    await portal.start("127.0.0.1:0")
    yield portal
    async with asyncio.timeout(5):
        await portal.stop()


@pytest.fixture
async def log_in(portal: IscsiPortal) -> AsyncIterator[LogIn]:
    host, _, port = portal.addresses[0].rpartition(":")
    async with AsyncExitStack() as stack:

        async def log_in(name: str) -> RawInitiator:
            initiator = await stack.enter_async_context(RawInitiator.connection((host, int(port))))
            initiator.send(initiator.login_request({"InitiatorName": name, "TargetName": IQN}))
            assert (await initiator.expect(LoginResponsePdu)).status == 0
            for lun in (0, 1):
                await status(initiator, lun)  # clears the power-on unit attention
            return initiator

        yield log_in


async def status(initiator: RawInitiator, lun: int) -> int:
    """Send TEST UNIT READY and return its status."""
    initiator.command(ScsiCommandPdu(lun=lun_to_bytes(lun), cdb=bytes(16)))
    return (await initiator.expect(ScsiResponsePdu)).status


async def manage(initiator: RawInitiator, function: int, lun: int = 0) -> TaskFunctionResponse:
    request = TaskManagementRequestPdu(function=function, immediate=True, lun=lun_to_bytes(lun), itt=0x7000)
    initiator.send(replace(request, cmd_sn=initiator.cmd_sn))
    return TaskFunctionResponse((await initiator.expect(TaskManagementResponsePdu)).response)


@pytest.mark.sample("all")
async def test_lun_mask_of_the_rule_applies_to_the_session(log_in: LogIn) -> None:
    masked = await log_in(MASKED)
    other = await log_in(ALL)
    assert [await status(masked, lun) for lun in (0, 1)] == [2, 0]
    assert [await status(other, lun) for lun in (0, 1)] == [0, 0]


@pytest.mark.parametrize(
    ("function", "response"),
    [
        (4, TaskFunctionResponse.LUN_DOES_NOT_EXIST),
        (5, TaskFunctionResponse.LUN_DOES_NOT_EXIST),
        (6, TaskFunctionResponse.COMPLETE),
        (7, TaskFunctionResponse.AUTHORIZATION_FAILED),
    ],
    ids=["CLEAR TASK SET", "LOGICAL UNIT RESET", "TARGET WARM RESET", "TARGET COLD RESET"],
)
async def test_pending_write_survives_a_reset_by_a_host_that_cannot_see_its_lun(
    function: int, response: TaskFunctionResponse, log_in: LogIn
) -> None:
    masked = await log_in(MASKED)
    other = await log_in(ALL)
    itt = other.command(WRITE)
    r2t = await other.expect(R2TPdu)
    assert await manage(masked, function) is response
    other.send(_data_out(r2t))
    written = await other.expect(ScsiResponsePdu)
    assert (written.itt, written.status) == (itt, 0)
    assert await status(masked, 1) in (0, 2)  # the session survives; a reset of LUN 1 gives a unit attention


async def test_pending_write_is_aborted_by_a_reset_from_a_host_that_sees_its_lun(log_in: LogIn) -> None:
    """Control for the previous test: it shows that a reset can abort the write."""
    resetter = await log_in(ALL)
    other = await log_in(MASKED)
    write = replace(WRITE, lun=lun_to_bytes(1))
    other.command(write)
    r2t = await other.expect(R2TPdu)
    assert await manage(resetter, 6) is TaskFunctionResponse.COMPLETE
    other.send(_data_out(r2t))
    assert (await other.expect(ScsiResponsePdu)).status == 0x40  # TASK ABORTED
    assert await status(other, 1) == 2  # the reset's unit attention


def _data_out(r2t: R2TPdu) -> DataOutPdu:
    return DataOutPdu(final=True, lun=r2t.lun, itt=r2t.itt, ttt=r2t.ttt, data=bytes(r2t.desired_data_transfer_length))


# Rule changes


async def dropped(initiator: RawInitiator) -> bool:
    """Wait for the connection to close, and return True if only Async Message PDUs arrived."""
    pdus = await initiator.hung_up()
    return all(isinstance(pdu, AsyncMessagePdu) for pdu in pdus)


ACCOUNT = ChapAccount("joe", Secret(b"correct horse battery"))


@pytest.mark.parametrize(
    "rules",
    [
        (AccessRule(ALL),),
        (AccessRule(MASKED, mask=LunMask(frozenset({0}))), AccessRule(ALL)),
        (AccessRule(MASKED, mask=LunMask(frozenset({1}), read_only=True)), AccessRule(ALL)),
        (AccessRule(MASKED, mask=LunMask(frozenset({1})), chap=ACCOUNT), AccessRule(ALL)),
    ],
    ids=["no rule any more", "other units", "read-only", "CHAP"],
)
async def test_session_is_dropped_when_access_is_revoked(
    rules: tuple[AccessRule, ...], log_in: LogIn, portal: IscsiPortal, access: AccessControl
) -> None:
    masked = await log_in(MASKED)
    other = await log_in(ALL)
    access.rules = rules
    portal.recheck_access((0, 1))
    assert await dropped(masked)
    assert await status(other, 0) == 0


@pytest.mark.parametrize(
    "rules",
    [
        RULES,
        (AccessRule("iqn.2026-11.org.example:new"), *RULES),
        (AccessRule("*:masked", mask=LunMask(frozenset({1}))), AccessRule("*")),
    ],
    ids=["the same", "one more", "written in another way"],
)
async def test_session_survives_a_rule_change_that_keeps_its_access(
    rules: tuple[AccessRule, ...], log_in: LogIn, portal: IscsiPortal, access: AccessControl
) -> None:
    masked = await log_in(MASKED)
    other = await log_in(ALL)
    access.rules = rules
    portal.recheck_access((0, 1))
    assert [await status(masked, 1), await status(other, 0)] == [0, 0]


@pytest.mark.parametrize(
    "rules", [(), (AccessRule(),), (AccessRule(MASKED, mask=LunMask(frozenset({0, 1}))), AccessRule(ALL))]
)
async def test_session_survives_gaining_a_lun(
    rules: tuple[AccessRule, ...], log_in: LogIn, portal: IscsiPortal, access: AccessControl
) -> None:
    """The old LUN reports REPORTED LUNS DATA HAS CHANGED, and the new LUN reports power on."""
    masked = await log_in(MASKED)
    other = await log_in(ALL)
    access.rules = rules
    portal.recheck_access((0, 1))
    assert [await status(masked, lun) for lun in (1, 0, 1, 0)] == [2, 2, 0, 0]
    assert [await status(other, lun) for lun in (0, 1)] == [0, 0]


async def test_session_that_loses_one_lun_keeps_the_other_and_releases_its_reservation(
    log_in: LogIn, portal: IscsiPortal, access: AccessControl
) -> None:
    session = await log_in(ALL)
    other = await log_in(MASKED)
    session.command(ScsiCommandPdu(lun=lun_to_bytes(1), cdb=RESERVE_6.ljust(16, b"\0")))
    assert (await session.expect(ScsiResponsePdu)).status == 0
    assert await status(other, 1) == 0x18
    access.rules = (RULES[0], AccessRule(ALL, mask=LunMask(frozenset({0}))))
    portal.recheck_access((0, 1))
    assert [await status(session, lun) for lun in (0, 0, 1, 1)] == [2, 0, 2, 2]
    assert await status(other, 1) == 0


async def test_session_gains_write_access_without_a_new_login(
    log_in: LogIn, portal: IscsiPortal, access: AccessControl
) -> None:
    access.rules = (AccessRule(mask=LunMask(None, read_only=True)),)
    session = await log_in(ALL)
    access.rules = ()
    portal.recheck_access((0, 1))
    session.command(WRITE)
    session.send(_data_out(await session.expect(R2TPdu)))
    assert (await session.expect(ScsiResponsePdu)).status == 0


async def test_session_survives_when_a_removed_lun_leaves_its_mask(
    log_in: LogIn, portal: IscsiPortal, access: AccessControl
) -> None:
    """Removing a volume also removes its LUN from the rules, and the LUN may since have been reassigned."""
    session = await log_in(ALL)
    access.rules = (AccessRule(mask=LunMask(frozenset({0}))),)
    portal.recheck_access((0,))
    assert await status(session, 0) == 2, "the unit attention REPORTED LUNS DATA HAS CHANGED"
    assert [await status(session, lun) for lun in (0, 1)] == [0, 2]


def test_changed_secret_does_not_revoke_access_but_a_changed_user_does() -> None:
    old = AccessRule(chap=ACCOUNT)
    assert not AccessRule(chap=ChapAccount("joe", Secret(b"another secret of 24 B"))).revokes_access(old, (0,))
    assert not AccessRule().revokes_access(old, (0,))
    assert AccessRule(chap=ChapAccount("jim", ACCOUNT.secret)).revokes_access(old, (0,))


async def test_login_in_progress_is_dropped_when_its_rule_is_removed(
    portal: IscsiPortal, access: AccessControl
) -> None:
    host, _, port = portal.addresses[0].rpartition(":")
    async with RawInitiator.connection((host, int(port))) as initiator:
        initiator.send(initiator.login_request({"InitiatorName": ALL, "TargetName": IQN}, transit=False, nsg=0))
        assert (await initiator.expect(LoginResponsePdu)).status == 0
        access.rules = RULES[:1]
        portal.recheck_access((0, 1))
        assert await dropped(initiator)


async def test_new_logins_use_the_new_rules(log_in: LogIn, access: AccessControl) -> None:
    access.rules = (AccessRule(MASKED),)
    masked = await log_in(MASKED)
    assert [await status(masked, lun) for lun in (0, 1)] == [0, 0]
