"""CmdSN: ordering, window, immediate commands (RFC 7143 §4.2.2.1)."""

from storage_model.standards.iscsi_pdu import NopOutPdu, RejectPdu, RejectReason
from target.iscsi.events import Limits
from tests.support.iscsi_driver import Driver, good, logged_in


def test_first_command_has_the_cmd_sn_of_the_login() -> None:
    driver = logged_in(good)
    driver.send(driver.read(1, 4, cmd_sn=100))
    assert [task.tag for task in driver.tasks] == [1]


def test_commands_are_delivered_in_order_of_cmd_sn_not_of_arrival() -> None:
    driver = logged_in(good)
    assert driver.send(driver.read(3, 4, cmd_sn=102), driver.read(2, 4, cmd_sn=101)) == []
    assert len(driver.send(driver.read(1, 4, cmd_sn=100))) == 3
    assert [task.tag for task in driver.tasks] == [1, 2, 3]


def test_immediate_command_runs_first_and_does_not_consume_its_cmd_sn() -> None:
    driver = logged_in(good)
    driver.send(driver.read(2, 4, cmd_sn=101), driver.read(9, 4, cmd_sn=100, immediate=True))
    assert [task.tag for task in driver.tasks] == [9]
    driver.send(driver.read(1, 4, cmd_sn=100))
    assert [task.tag for task in driver.tasks] == [9, 1, 2]


def test_commands_outside_of_the_window_are_ignored_silently() -> None:
    driver = logged_in(good, limits=Limits(queue_depth=4))
    assert driver.send(driver.read(1, 4, cmd_sn=104), driver.read(2, 4, cmd_sn=99)) == []
    assert driver.tasks == []


def test_duplicate_cmd_sn_is_ignored() -> None:
    driver = logged_in(good)
    driver.send(driver.read(1, 4, cmd_sn=100))
    assert driver.send(driver.read(2, 4, cmd_sn=100)) == []


def test_non_immediate_nop_out_is_delivered_in_cmd_sn_order() -> None:
    driver = logged_in(good)
    assert driver.send(NopOutPdu(itt=5, cmd_sn=101)) == []
    assert [pdu.opcode for pdu in driver.send(driver.read(1, 4, cmd_sn=100))] == [0x20, 0x25]


def test_immediate_commands_are_limited() -> None:
    driver = Driver(limits=Limits(immediate_commands=2))
    driver.login()
    (reject,) = driver.send(*(driver.read(itt, 4, immediate=True) for itt in range(3)))
    assert isinstance(reject, RejectPdu) and reject.reason == RejectReason.IMMEDIATE_COMMAND_REJECT
