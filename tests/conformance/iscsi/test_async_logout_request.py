"""Asynchronous Messages: the target requests a logout and drops an initiator that ignores it (RFC 7143 §11.9)."""

import pytest

from storage_model.standards.iscsi_pdu import (
    RESERVED_TAG,
    AsyncEvent,
    AsyncMessagePdu,
    LogoutRequestPdu,
    LogoutResponsePdu,
    NopInPdu,
    NopOutPdu,
    ScsiResponsePdu,
)
from target.iscsi.connection import Phase
from target.iscsi.events import ConnectionEnded
from tests.support.iscsi_driver import Driver, good

SECONDS = 3


def request_logout(driver: Driver) -> AsyncMessagePdu:
    driver.connection.request_logout(SECONDS, driver.now)
    (message,) = driver.received()
    assert isinstance(message, AsyncMessagePdu)
    return message


def logged_in(**options: object) -> Driver:
    driver = Driver(good, **options)  # type: ignore[arg-type]
    driver.login()
    return driver


def test_logout_request_has_the_specified_fields() -> None:
    """§11.9: ITT is FFFFFFFFh, AsyncEvent is 1, Parameter3 is the timeout in seconds, and the rest is reserved."""
    message = request_logout(logged_in())
    assert (message.itt, message.async_event, message.parameter3) == (
        RESERVED_TAG,
        AsyncEvent.LOGOUT_REQUESTED,
        SECONDS,
    )
    assert (message.lun, message.parameter1, message.parameter2, bytes(message.data)) == (bytes(8), 0, 0, b"")


def test_logout_request_consumes_a_stat_sn() -> None:
    """§4.2.2.2."""
    driver = logged_in()
    message = request_logout(driver)
    (pong,) = driver.send(NopOutPdu(immediate=True, itt=7, cmd_sn=driver.cmd_sn))
    assert isinstance(pong, NopInPdu) and pong.stat_sn == message.stat_sn + 1


def test_commands_are_served_until_the_logout() -> None:
    driver = logged_in()
    request_logout(driver)
    (response,) = driver.send(driver.command(5))
    assert isinstance(response, ScsiResponsePdu) and response.status == 0


def test_logout_before_the_deadline_ends_the_session_cleanly() -> None:
    driver = logged_in()
    request_logout(driver)
    driver.send(LogoutRequestPdu(itt=8, cid=7, cmd_sn=driver.cmd_sn))
    driver.connection.complete_logout()
    (response,) = driver.received()
    assert isinstance(response, LogoutResponsePdu) and response.response == 0
    assert driver.end_reason == ""


def test_connection_is_dropped_at_the_deadline_without_logout() -> None:
    """§11.9.1: AsyncEvent 2 carries the CID; Time2Wait and Time2Retain are 0."""
    driver = logged_in()
    request_logout(driver)
    assert driver.connection.next_deadline() == SECONDS
    driver.connection.handle_deadline(SECONDS - 0.01)
    assert driver.received() == [] and driver.connection.phase is Phase.FULL_FEATURE
    driver.connection.handle_deadline(SECONDS)
    (message,) = driver.received()
    assert isinstance(message, AsyncMessagePdu)
    assert (message.async_event, message.parameter1) == (AsyncEvent.CONNECTION_DROPPED, 7)
    assert (message.parameter2, message.parameter3) == (0, 0)
    assert driver.end_reason


def test_traffic_does_not_extend_the_logout_deadline() -> None:
    """Traffic postpones only the keepalive deadline."""
    driver = logged_in()
    request_logout(driver)
    driver.now = 2.0
    driver.send(driver.command(5))
    assert driver.connection.next_deadline() == SECONDS


def test_second_logout_request_is_ignored() -> None:
    driver = logged_in()
    request_logout(driver)
    driver.connection.request_logout(100, 1.0)
    assert driver.received() == [] and driver.connection.next_deadline() == SECONDS


@pytest.mark.parametrize("event", [AsyncEvent.CONNECTION_DROPPED, AsyncEvent.ALL_CONNECTIONS_DROPPED])
def test_drop_by_the_target_is_announced(event: AsyncEvent) -> None:
    driver = logged_in()
    driver.connection.drop("the array stops", event)
    (message,) = driver.received()
    assert isinstance(message, AsyncMessagePdu) and message.async_event == event
    assert message.parameter1 == (7 if event is AsyncEvent.CONNECTION_DROPPED else 0)
    assert driver.end_reason == "the array stops"


def test_logout_request_during_login_ends_the_connection_silently() -> None:
    """Asynchronous Messages are valid only in the full feature phase. The initiator retries the login."""
    driver = Driver()
    driver.send(driver.login_request(transit=False, nsg=0))
    driver.connection.request_logout(SECONDS, 0.0)
    assert driver.received() == [] and driver.connection.phase is Phase.ENDED
    (ended,) = [event for event in driver.connection.next_events() if isinstance(event, ConnectionEnded)]
    assert ended.is_expected
