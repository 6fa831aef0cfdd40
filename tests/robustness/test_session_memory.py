"""The memory that one logged-in initiator can make the target use is bounded, and freed when the session ends."""

import gc
import tracemalloc
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from storage_model.standards.iscsi_pdu import (
    RESERVED_TAG,
    DataOutPdu,
    NopOutPdu,
    R2TPdu,
    RejectPdu,
    RejectReason,
    TaskManagementRequestPdu,
    TaskManagementResponsePdu,
    TextRequestPdu,
)
from storage_model.standards.scsi_task import TaskFunction
from target.iscsi.events import Limits
from tests.support.iscsi_driver import Driver

pytestmark = pytest.mark.sample("none")

MEBIBYTE = 1 << 20
FIRST_BURST = 65536


class Watch:
    """Bytes allocated in a ``watching_memory`` block: the ``peak``, and those still in use at its end (``kept``)."""

    peak = kept = 0


@contextmanager
def watching_memory(collect: bool = True) -> Iterator[Watch]:
    watch = Watch()
    tracemalloc.start()
    try:
        tracemalloc.reset_peak()
        before, _ = tracemalloc.get_traced_memory()
        yield watch
        if collect:
            gc.collect()
        kept, peak = tracemalloc.get_traced_memory()
        watch.kept = kept - before
        watch.peak = peak - before
    finally:
        tracemalloc.stop()


def logged_in(**pairs: str) -> Driver:
    driver = Driver()
    driver.login(InitialR2T="No", ImmediateData="Yes", FirstBurstLength=str(FIRST_BURST), **pairs)
    return driver


@pytest.mark.sample("all")
def test_large_writes_allocate_memory_only_when_buffer_space_is_granted() -> None:
    """Ten 64 MiB writes each send one unsolicited byte. The declared length alone must not allocate memory."""
    driver = logged_in()
    with watching_memory() as watch:
        for itt in range(10):
            driver.send(driver.write(itt, 64 * MEBIBYTE, final=False))
            driver.send(DataOutPdu(final=False, itt=itt, data=b"x"))
    assert watch.peak < 10 * 2 * FIRST_BURST


def test_unsolicited_burst_continued_by_r2t_is_reassembled() -> None:
    """The rest of the buffer is allocated with the R2T, and the data already received must be preserved."""
    driver = logged_in(MaxBurstLength="131072")
    total = FIRST_BURST + 131072 + 512
    content = bytes(index % 251 for index in range(total))
    driver.send(driver.write(1, total, data=content[:1024], final=False))
    answers = driver.send(DataOutPdu(itt=1, buffer_offset=1024, data=content[1024:FIRST_BURST]))
    while answers:
        (r2t,) = answers
        assert isinstance(r2t, R2TPdu)
        start = r2t.buffer_offset
        length = r2t.desired_data_transfer_length
        answers = driver.send(DataOutPdu(itt=1, ttt=r2t.ttt, buffer_offset=start, data=content[start : start + length]))
    (task,) = driver.tasks
    assert bytes(task.data_out) == content


def test_aborted_queued_commands_leak_no_memory() -> None:
    """One read uses all the Data-In buffer space. Further reads queue behind it and are aborted one by one."""
    driver = logged_in()
    driver.send(driver.read(1, Limits().data_in_bytes))

    def read_and_abort(count: int) -> None:
        for _ in range(count):
            driver.send(driver.read(2, MEBIBYTE))
            request = TaskManagementRequestPdu(
                True, TaskFunction.ABORT_TASK, itt=3, referenced_task_tag=2, cmd_sn=driver.cmd_sn
            )
            (response,) = driver.send(request)
            assert isinstance(response, TaskManagementResponsePdu) and response.response == 0

    read_and_abort(10)
    with watching_memory() as watch:
        read_and_abort(300)
    assert len(driver.tasks) == 1  # none of them ever ran
    assert watch.kept < 65536


def test_commands_queued_behind_a_cmd_sn_gap_are_bounded() -> None:
    driver = logged_in()
    driver.cmd_sn += 1
    with watching_memory() as watch:
        for number in range(300):  # commands beyond MaxCmdSN are ignored
            driver.send(driver.write(number, FIRST_BURST, data=bytes(FIRST_BURST)))
    assert driver.tasks == []
    assert watch.kept < (Limits().queue_depth + 8) * FIRST_BURST


@pytest.mark.parametrize("data", [b"", b"X", b"X" * 8000])
def test_endlessly_continued_text_is_rejected_and_freed(data: bytes) -> None:
    """RFC 7143 §6.2 (C bit). The next text request must still get a response."""
    driver = logged_in()
    ttt = RESERVED_TAG
    rejects = 0
    with watching_memory() as watch:
        for _ in range(300):
            (answer,) = driver.send(
                TextRequestPdu(immediate=True, final=False, cont=True, itt=9, ttt=ttt, cmd_sn=driver.cmd_sn, data=data)
            )
            rejects += isinstance(answer, RejectPdu)
            ttt = getattr(answer, "ttt", RESERVED_TAG)
            driver.events.clear()
    assert watch.kept < 65536
    assert rejects >= 3
    (answer,) = driver.send(TextRequestPdu(immediate=True, itt=10, cmd_sn=driver.cmd_sn, data=b"X-1=1\0"))
    assert b"X-1=NotUnderstood" in bytes(getattr(answer, "data", b""))


def test_text_with_the_reserved_task_tag_is_rejected_and_freed() -> None:
    """RFC 7143 §11.10.4: the reserved tag identifies no task, so its text must not accumulate."""
    driver = logged_in()
    with watching_memory() as watch:
        for _ in range(100):
            (answer,) = driver.send(
                TextRequestPdu(
                    True, final=False, cont=True, itt=RESERVED_TAG, ttt=0, cmd_sn=driver.cmd_sn, data=b"X" * 60000
                )
            )
            assert isinstance(answer, RejectPdu) and answer.reason == RejectReason.INVALID_PDU_FIELD
            driver.events.clear()
    assert watch.kept < 65536


def test_commands_do_not_start_while_the_socket_is_full() -> None:
    """Pings still get a reply."""
    driver = Driver(execute=lambda task: pytest.fail("a command has started"))
    driver.login()
    driver.connection.pause_writing(True)
    for itt in range(100):
        driver.send(driver.read(itt, MEBIBYTE))
    assert driver.tasks == []
    (answer,) = driver.send(NopOutPdu(immediate=True, itt=0x100, cmd_sn=driver.cmd_sn, data=b"still here"))
    assert bytes(getattr(answer, "data", b"")) == b"still here"


def test_idle_session_is_small_and_discards_its_login_text() -> None:
    """A thousand sessions should take a few MiB, even if their logins have long aliases."""
    aliases = {"InitiatorAlias": "a" * 3000, "X-com.example.remark": "b" * 3000}
    logged_in(**aliases)
    with watching_memory() as watch:
        drivers = [logged_in(**aliases) for _ in range(20)]
        for driver in drivers:  # the test driver's own records
            driver.events.clear()
    assert watch.kept < len(drivers) * 8192, "the login's keys and values are still there"


@pytest.mark.parametrize("digests", ["None", "CRC32C"])
def test_ended_session_frees_its_memory_without_the_garbage_collector(digests: str) -> None:

    def session() -> None:
        driver = logged_in(HeaderDigest=digests, DataDigest=digests)
        for itt in range(20):
            driver.send(driver.write(itt, FIRST_BURST, data=bytes(4096), final=False))
            driver.send(DataOutPdu(final=False, itt=itt, buffer_offset=4096, data=bytes(4096)))
        driver.cmd_sn += 1
        for itt in range(20, 40):
            driver.send(driver.write(itt, FIRST_BURST, data=bytes(FIRST_BURST)))
        driver.connection.end("")

    session()
    with watching_memory(collect=False) as watch:
        session()
    assert watch.peak > MEBIBYTE
    assert watch.kept < 65536
