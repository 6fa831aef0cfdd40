"""The effects of faults on connections, logins, NOPs and task management."""

import asyncio
import gc
import time
from dataclasses import replace

import pytest

from initiator_shim.initiator.transport import discover
from pairvol.testing import (
    ArrayFactory,
    CommandTimeout,
    IscsiArray,
    LoginRefused,
    LoginStatus,
    SessionError,
    SessionLost,
    TaskFunction,
    TaskFunctionResponse,
)
from storage_model.options.address import split_address
from storage_model.standards.iscsi_pdu import (
    NO_LUN,
    RESERVED_TAG,
    LogoutRequestPdu,
    LogoutResponsePdu,
    NopInPdu,
    NopOutPdu,
    ScsiCommandPdu,
)
from target.emulator.faults.iscsi_effects import MAX_PAUSED_REQUESTS
from target.iscsi.connection import Connection
from tests.support.cdbs import write_cdb
from tests.support.client_tools import run_tool
from tests.support.fault_commands import read_letters
from tests.support.raw_initiator import RUDE, RawInitiator

pytestmark = pytest.mark.sample("none")

CHAP = ("user", "secret123456")


@pytest.mark.sample("one case")
@pytest.mark.parametrize(("effect", "stored"), [("disconnect", b"a\0"), ("disconnect=after", b"ab")])
def test_connection_is_reset_at_the_chosen_command(iscsi_array: IscsiArray, effect: str, stored: bytes) -> None:
    disk = iscsi_array.device()
    other = iscsi_array.device()
    iscsi_array.fault(effect, on="write", after=1)
    disk.write(0, b"a" * 512)
    with pytest.raises(SessionLost, match="reset by peer"):
        disk.write(1, b"b" * 512)
    assert read_letters(other, 0, 2) == stored


@pytest.mark.parametrize("effect", ["disconnect", "power-cut"])
async def test_commands_behind_the_reset_are_not_executed(iscsi_array: IscsiArray, effect: str) -> None:
    iscsi_array.fault(effect, on="write", lba=1)
    async with RawInitiator.connection(split_address(iscsi_array.address)) as raw:
        await raw.log_in(iscsi_array.iqn)
        for lba in (9, 1, 2):  # the first gets the unit attention
            cdb = write_cdb(lba, fua=True).ljust(16, b"\0")
            raw.command(
                ScsiCommandPdu(final=True, write=True, expected_data_transfer_length=512, cdb=cdb, data=b"x" * 512)
            )
        await raw.hung_up()
    iscsi_array.restart()
    assert read_letters(iscsi_array.device(), 1, 2) == bytes(2)


@pytest.mark.parametrize("digest", ["header", "data"])
def test_bad_digest_hits_only_sessions_that_use_digests(iscsi_array: IscsiArray, digest: str) -> None:
    fault = iscsi_array.fault(f"bad-digest={digest}", on="read", after=1)
    plain = iscsi_array.device()
    checked = iscsi_array.device(digests=True)
    assert plain.send("READ(10)").is_good and plain.send("READ(10)").is_good and checked.send("READ(10)").is_good
    with pytest.raises(SessionError, match="digest"):
        checked.send("READ(10)")
    assert fault.hits == 1


def test_failed_reset_has_no_effect(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    iscsi_array.fail(on="LOGICAL UNIT RESET")
    iscsi_array.fail(on="TARGET WARM RESET", status="NOT SUPPORTED")
    assert disk.task_management(TaskFunction.LOGICAL_UNIT_RESET) == TaskFunctionResponse.REJECTED
    assert disk.task_management(TaskFunction.TARGET_WARM_RESET) == TaskFunctionResponse.NOT_SUPPORTED
    assert disk.send("READ(10)").is_good
    assert [each.outcome for each in iscsi_array.requests] == ["SUCCESS", "REJECTED", "NOT SUPPORTED", "GOOD"]


def test_ignored_abort_leaves_the_command_pending(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    ignored = iscsi_array.fault("ignore", on="ABORT TASK")
    with iscsi_array.hold(on="write") as held:
        pending = disk.submit("WRITE(10)", write=b"x" * 512)
        held.wait()
        pending.cancel()
        ignored.wait()
    assert read_letters(iscsi_array.device()) == b"x"


def test_delayed_reset_is_executed_late(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    iscsi_array.delay(0.05, on="LOGICAL UNIT RESET")
    assert disk.task_management(TaskFunction.LOGICAL_UNIT_RESET) == TaskFunctionResponse.COMPLETE
    assert (iscsi_array.requests[-1].duration or 0) >= 0.049 and disk.send("READ(10)").sense == "6/29/03"


def test_ignored_nop_does_not_block_commands(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    iscsi_array.fault("ignore", on="nop", times=1)
    with pytest.raises(CommandTimeout):
        disk.ping(timeout=0.02)
    assert disk.send("READ(10)").is_good
    disk.ping()


async def test_held_nops_are_limited(iscsi_array: IscsiArray) -> None:
    held = iscsi_array.hold(on="nop")
    async with RawInitiator.connection(split_address(iscsi_array.address)) as raw:
        await raw.log_in(iscsi_array.iqn)
        ping = NopOutPdu(immediate=True, lun=NO_LUN, ttt=RESERVED_TAG, cmd_sn=raw.cmd_sn)
        raw.send(*(replace(ping, itt=itt) for itt in range(MAX_PAUSED_REQUESTS + 1)))
        assert ((await raw.expect(NopInPdu)).itt, held.hits) == (MAX_PAUSED_REQUESTS, MAX_PAUSED_REQUESTS)
        held.release()
        assert (await raw.expect(NopInPdu)).itt == 0


def test_ping_closes_only_the_session_whose_reply_is_ignored(iscsi_array: IscsiArray) -> None:
    a = iscsi_array.device(host="a")
    b = iscsi_array.device(host="b")
    iscsi_array.fault("ignore", on="nop-reply", host="a")
    assert iscsi_array.ping(host="b") and not iscsi_array.ping(1, host="a")
    with pytest.raises(SessionLost):
        a.send("READ(10)")
    assert b.send("READ(10)").is_good


@pytest.mark.parametrize(
    ("status", "expected"), [(None, LoginStatus.SERVICE_UNAVAILABLE), ("TARGET REMOVED", LoginStatus.TARGET_REMOVED)]
)
def test_login_is_refused_with_the_status(iscsi_array: IscsiArray, status: str | None, expected: LoginStatus) -> None:
    iscsi_array.fail(on="login", status=status, host="a", times=1)
    iscsi_array.device(host="b")
    with pytest.raises(LoginRefused) as refusal:
        iscsi_array.device(host="a")
    iscsi_array.device(host="a")
    assert refusal.value.status == expected
    assert [each.status for each in iscsi_array.requests] == [LoginStatus.SUCCESS, expected, LoginStatus.SUCCESS]


async def test_discovery_is_matched_separately_from_login(iscsi_array: IscsiArray) -> None:
    assert iscsi_array.fail(on="login").hits == 0
    assert await discover(*split_address(iscsi_array.address))
    iscsi_array.fail(on="discovery")
    with pytest.raises(LoginRefused):
        await discover(*split_address(iscsi_array.address))


@pytest.mark.slow
def test_slow_login_outlasts_the_login_timeout_of_the_array(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory(chap=CHAP)
    array.array.portal.limits = replace(array.array.portal.limits, login_timeout=1.0)
    array.delay(1.1, on="login")
    begun = time.monotonic()
    assert array.device().send("READ(10)").is_good and time.monotonic() - begun >= 1.1


@pytest.mark.parametrize("effect", ["ignore", "hang", "disconnect"])
@pytest.mark.slow
def test_unanswered_login_leaves_nothing_behind(iscsi_array: IscsiArray, effect: str) -> None:
    fault = iscsi_array.fault(effect, on="login", times=1)
    with pytest.raises(SessionLost):
        iscsi_array.device(timeout=1)
    fault.wait()
    assert iscsi_array.device().send("READ(10)").is_good
    iscsi_array.drop_sessions()
    assert iscsi_array.requests[0].outcome == "ended without status"


@pytest.mark.parametrize("fault", ["fail,on=login", "disconnect,on=nop"])
def test_ended_connection_is_freed_without_the_garbage_collector(iscsi_array: IscsiArray, fault: str) -> None:
    def count() -> int:
        return sum(type(each) is Connection for each in gc.get_objects())

    iscsi_array.fault(fault)
    gc.disable()
    try:
        before = count()
        with pytest.raises(SessionError):
            iscsi_array.device().ping()
        iscsi_array.drop_sessions()
        assert iscsi_array.thread.call(count) <= before
    finally:
        gc.enable()


@pytest.mark.parametrize("effect", ["ignore", "hang"])
async def test_repeated_login_request_does_not_evade_the_fault(iscsi_array: IscsiArray, effect: str) -> None:
    iscsi_array.fault(effect, on="login")
    async with RawInitiator.connection(split_address(iscsi_array.address)) as raw:
        request = raw.login_request({"InitiatorName": RUDE, "TargetName": iscsi_array.iqn})
        raw.send(request, request)
        assert await raw.hung_up() == []


@pytest.mark.slow
async def test_slow_logout_outlasts_the_logout_timeout_of_the_array(iscsi_array: IscsiArray) -> None:
    iscsi_array.array.portal.limits = replace(iscsi_array.array.portal.limits, login_timeout=1.0)
    iscsi_array.delay(1.1, on="logout")
    async with RawInitiator.connection(split_address(iscsi_array.address)) as raw:
        await raw.log_in(iscsi_array.iqn)
        raw.send(LogoutRequestPdu(immediate=True, itt=1, cmd_sn=raw.cmd_sn))
        await raw.expect(LogoutResponsePdu)


@pytest.mark.parametrize("chap", [None, CHAP])
def test_login_fault_redirects_once(iscsi_array_factory: ArrayFactory, chap: tuple[str, str] | None) -> None:
    array = iscsi_array_factory(ports=2, chap=chap)
    array.fault(f"redirect={array.port(2).address}", times=1)
    assert array.device().send("READ(10)").is_good and array.device().send("READ(10)").is_good
    assert [each.port for each in array.commands] == [2, 1]


@pytest.mark.parametrize(
    "fault",
    ["busy", "fail,sense=6/29/00", "disconnect", "disconnect=after", "power-cut", "delay=0.1,on=login"],
)
async def test_qemu_recovers_from_the_fault(iscsi_array: IscsiArray, require_tool, fault: str) -> None:
    injected = iscsi_array.fault(fault, times=1)
    steps = "-c", "write -P 7 0 64k", "-c", "read -P 7 0 64k"
    output = await run_tool(require_tool("qemu-io"), "-f", "raw", *steps, iscsi_array.url)
    assert "read 65536/65536" in output and "verification failed" not in output and injected.hits == 1


async def test_held_login_completes_when_released(iscsi_array: IscsiArray) -> None:
    held = iscsi_array.hold(on="login")
    async with RawInitiator.connection(split_address(iscsi_array.address)) as raw:
        login = asyncio.create_task(raw.log_in(iscsi_array.iqn))
        await asyncio.to_thread(held.wait)
        held.release()
        assert await login
