"""A task management request directly followed by a Logout: both get responses, in order (RFC 7143 §11.6, §11.15)."""

import pytest

from storage_model.standards.iscsi_pdu import (
    LogoutRequestPdu,
    LogoutResponsePdu,
    TaskManagementRequestPdu,
    TaskManagementResponsePdu,
)
from storage_model.standards.scsi_task import TaskFunction, TaskFunctionResponse
from target.iscsi.events import LogoutReceived, TaskManagementReceived
from tests.support.iscsi_driver import Driver


@pytest.mark.parametrize("session_ends_first", [False, True])
def test_task_management_response_precedes_the_logout_response(session_ends_first: bool) -> None:
    """The order holds even if the session teardown finishes before the function does."""
    driver = Driver()
    driver.login()
    reset = TaskManagementRequestPdu(function=TaskFunction.LOGICAL_UNIT_RESET, itt=50, cmd_sn=100)
    assert driver.send(reset, LogoutRequestPdu(reason=0, itt=51, cid=7, cmd_sn=100)) == []
    assert [type(event) for event in driver.events[-2:]] == [TaskManagementReceived, LogoutReceived]
    if session_ends_first:
        driver.connection.complete_logout()
        assert driver.received() == []
    driver.connection.complete_task_management(50, TaskFunctionResponse.COMPLETE)
    if not session_ends_first:
        driver.connection.complete_logout()
    managed, logged_out = driver.received()
    assert isinstance(managed, TaskManagementResponsePdu) and (managed.itt, managed.response) == (50, 0)
    assert isinstance(logged_out, LogoutResponsePdu) and logged_out.itt == 51
    assert logged_out.stat_sn == managed.stat_sn + 1
