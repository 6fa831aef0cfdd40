"""The order in which commands reach the device server, if one is ORDERED and a write must wait for its data."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from storage_model.standards.iscsi_pdu import DataOutPdu, Pdu, R2TPdu, TaskManagementRequestPdu, lun_to_bytes
from storage_model.standards.scsi_task import TaskAttribute, TaskFunction
from target.iscsi.events import Limits
from tests.support.cdbs import RESERVE_6
from tests.support.iscsi_driver import Driver, good, logged_in

pytestmark = pytest.mark.sample("one case")

SIMPLE, ORDERED, HEAD_OF_QUEUE = TaskAttribute.SIMPLE, TaskAttribute.ORDERED, TaskAttribute.HEAD_OF_QUEUE
SHORT, LONG = 512, 4096


def log_in(limits: Limits | None = None) -> Driver:
    return logged_in(good, limits=limits, InitialR2T="No", FirstBurstLength=str(SHORT))


def answer(driver: Driver, r2t: Pdu) -> list[Pdu]:
    assert isinstance(r2t, R2TPdu)
    data = bytes(r2t.desired_data_transfer_length)
    return driver.send(DataOutPdu(final=True, itt=r2t.itt, ttt=r2t.ttt, buffer_offset=r2t.buffer_offset, data=data))


def list_started(driver: Driver) -> list[int]:
    return [task.tag for task in driver.tasks]


@pytest.mark.parametrize(
    ("first", "second", "order"),
    [
        (ORDERED, ORDERED, [1, 2]),
        (SIMPLE, ORDERED, [1, 2]),
        (ORDERED, SIMPLE, [1, 2]),
        (SIMPLE, SIMPLE, [2, 1]),
        (ORDERED, HEAD_OF_QUEUE, [2, 1]),
    ],
)
def test_read_waits_for_the_data_of_a_write_only_if_one_is_ordered(
    first: TaskAttribute, second: TaskAttribute, order: list[int]
) -> None:
    driver = log_in()
    r2t, *_ = driver.send(driver.write(1, LONG, attribute=first), driver.read(2, SHORT, attribute=second))
    answer(driver, r2t)
    assert list_started(driver) == order


def test_command_for_another_lun_does_not_wait() -> None:
    driver = log_in()
    driver.send(
        driver.write(1, LONG, attribute=ORDERED), driver.read(2, SHORT), driver.read(3, SHORT, lun=lun_to_bytes(1))
    )
    assert list_started(driver) == [3]


def test_fast_path_is_closed_only_while_an_ordered_write_waits_for_its_data() -> None:
    driver = log_in()
    (r2t,) = driver.send(driver.write(1, LONG, attribute=ORDERED))
    assert driver.connection.has_backlog

    answer(driver, r2t)
    assert not driver.connection.has_backlog


def test_abort_of_the_write_enables_the_ordered_command() -> None:
    driver = log_in()
    driver.send(driver.write(1, LONG), driver.read(2, SHORT, attribute=ORDERED))
    abort = TaskManagementRequestPdu(
        function=TaskFunction.ABORT_TASK, itt=9, referenced_task_tag=1, immediate=True, cmd_sn=driver.cmd_sn
    )
    driver.send(abort)
    assert list_started(driver) == [2]


@given(
    st.lists(st.tuples(st.sampled_from([SIMPLE, ORDERED]), st.sampled_from([0, SHORT, LONG])), max_size=12), st.data()
)
def test_all_commands_start_in_order_with_space_for_one_long_write(
    commands: list[tuple[TaskAttribute, int]], choices: st.DataObject
) -> None:
    """A short write takes buffer space at once, which must not keep an older write from getting its R2T."""
    driver = log_in(Limits(data_out_bytes=LONG))
    replies = []
    for tag, (attribute, length) in enumerate(commands):
        replies += driver.send(driver.write(tag, length, attribute=attribute))

    while r2ts := [each for each in replies if isinstance(each, R2TPdu)]:
        chosen = choices.draw(st.sampled_from(r2ts))
        replies.remove(chosen)
        replies += answer(driver, chosen)

    started = list_started(driver)
    assert sorted(started) == list(range(len(commands)))
    for tag, (attribute, _) in enumerate(commands):
        if attribute is ORDERED:
            assert sorted(started[: started.index(tag)]) == list(range(tag))


def test_queued_reserve_follows_the_reset_of_another_session() -> None:
    driver = log_in()
    driver.send(driver.write(1, LONG, attribute=ORDERED), driver.command(2, cdb=RESERVE_6.ljust(16, b"\0")))
    driver.connection.abort_queued(0, has_status=True)
    driver.connection.complete_aborted_writes()
    driver.send()
    assert list_started(driver) == [2]
