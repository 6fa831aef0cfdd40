"""No ping asks for a reply while the initiator owes write data, because libiscsi 1.19 would then log in again."""

from storage_model.standards.iscsi_pdu import (
    RESERVED_TAG,
    DataOutPdu,
    NopInPdu,
    NopOutPdu,
    Pdu,
    R2TPdu,
    TaskManagementRequestPdu,
)
from storage_model.standards.scsi_task import TaskFunction
from target.iscsi.connection import Phase
from target.iscsi.events import Limits, PingAnswered
from tests.support.iscsi_driver import Driver, good, logged_in

BURST_BYTES = 512


def begin_write(limits: Limits | None = None) -> tuple[Driver, Pdu]:
    """Return a session with a write of two bursts, and the first R2T."""
    driver = logged_in(good, limits=limits, FirstBurstLength=str(BURST_BYTES), MaxBurstLength=str(BURST_BYTES))
    (r2t,) = driver.send(driver.write(1, 2 * BURST_BYTES))
    return driver, r2t


def answer(driver: Driver, r2t: Pdu) -> list[Pdu]:
    assert isinstance(r2t, R2TPdu)
    data = bytes(BURST_BYTES)
    return driver.send(DataOutPdu(final=True, itt=r2t.itt, ttt=r2t.ttt, buffer_offset=r2t.buffer_offset, data=data))


def describe(pdus: list[Pdu]) -> list[str]:
    """Return the kind of each PDU. A NOP-In that asks for a reply is a "ping"."""
    return ["ping" if isinstance(pdu, NopInPdu) and pdu.ttt != RESERVED_TAG else type(pdu).__name__ for pdu in pdus]


def test_ping_follows_the_open_bursts_and_precedes_the_next_r2t() -> None:
    driver, r2t = begin_write()
    driver.connection.send_ping()
    assert describe(driver.received()) == ["NopInPdu"]
    assert driver.send(driver.write(2, 2 * BURST_BYTES)) == []
    assert describe(answer(driver, r2t)) == ["ping", "R2TPdu", "R2TPdu"]


def test_ping_follows_the_last_burst_of_a_write() -> None:
    driver, r2t = begin_write()
    (r2t,) = answer(driver, r2t)
    driver.connection.send_ping()
    driver.received()
    assert "ping" in describe(answer(driver, r2t))


def test_abort_of_the_write_releases_the_ping() -> None:
    driver, _ = begin_write()
    driver.connection.send_ping()
    driver.received()
    abort = TaskManagementRequestPdu(
        immediate=True, function=TaskFunction.ABORT_TASK, itt=9, referenced_task_tag=1, cmd_sn=101, ref_cmd_sn=100
    )
    assert "ping" in describe(driver.send(abort))


def test_unanswered_r2t_blocks_other_writes_only_until_the_ping_times_out() -> None:
    driver, _ = begin_write()
    driver.connection.send_ping()
    driver.send(driver.write(2, 2 * BURST_BYTES))
    driver.connection.cancel_ping()
    assert describe(driver.received()) == ["R2TPdu"]


def test_late_reply_to_an_earlier_ping_does_not_answer_a_waiting_one() -> None:
    """Otherwise nobody would cancel the waiting ping, which holds back the R2Ts of all writes."""
    driver = logged_in(good, FirstBurstLength=str(BURST_BYTES))
    driver.connection.send_ping()
    (earlier,) = driver.received()
    assert isinstance(earlier, NopInPdu)

    driver.send(driver.write(1, 2 * BURST_BYTES))
    driver.connection.send_ping()
    driver.send(NopOutPdu(immediate=True, ttt=earlier.ttt, cmd_sn=101))
    assert PingAnswered() not in driver.events


def test_silent_host_that_owes_data_loses_its_session_after_the_usual_time() -> None:
    driver, _ = begin_write(Limits(nop_interval=60, nop_timeout=15))
    driver.connection.handle_deadline(60)
    assert describe(driver.received()) == ["NopInPdu"]
    assert driver.connection.next_deadline() == 75

    driver.connection.handle_deadline(75)
    assert driver.connection.phase is Phase.ENDED
