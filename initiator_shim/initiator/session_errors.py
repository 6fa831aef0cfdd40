"""Exceptions that the iSCSI initiator raises to its callers."""

from storage_model.errors import PairvolError
from storage_model.standards.iscsi_codes import LoginStatus


class SessionError(PairvolError):
    """Base class for failures of a session or of one of its commands, usually without a SCSI status."""


class SessionLost(SessionError):
    """The connection was lost or could not be established. Commands in flight may or may not have been executed."""


class ConnectionFailed(SessionLost):
    """The connection or the login could not be completed. The message has the address."""


class CommandTimeout(SessionError):
    """The request timed out. A SCSI command is then aborted, and may or may not have been executed."""


class CommandAborted(SessionError):
    """Task management of the same session has ended the command. It may have been executed before, but not later."""


class CommandRejected(SessionError):
    """The target answered with a Reject, or with a response code other than 'completed' (RFC 7143 §11.4.3, §11.17)."""


class MalformedReply(SessionError):
    """A command has returned GOOD, but its data is too short or invalid."""


def access_rule_hint(initiator_name: str) -> str:
    """Return the hint for an initiator to which the array denies access."""
    return f"the array needs an access rule for {initiator_name}, from this host's address"


class LoginRefused(SessionError):
    """The target refused the login; ``status`` is the Login Response's class << 8 | detail (RFC 7143 §11.13.5)."""

    def __init__(self, status: int, initiator_name: str) -> None:
        known = status in LoginStatus._value2member_map_
        reason = LoginStatus(status).name.replace("_", " ").lower() if known else "unknown reason"
        hints: dict[int, str] = {
            LoginStatus.AUTHORIZATION_FAILURE: f": {access_rule_hint(initiator_name)}",
            LoginStatus.AUTHENTICATION_FAILURE: (
                f": the CHAP user or secret is missing or wrong; use those of the access rule for {initiator_name}"
            ),
            LoginStatus.NOT_FOUND: ": check the target name in the URL, or omit it",
        }
        hint = hints.get(status, "")
        super().__init__(f"the target refused the login: {reason} (status {status:04X}h){hint}")
        self.status = status
        self.reason = reason


class TargetNotTrusted(SessionError):
    """The target failed mutual CHAP authentication, so no data may be sent to it."""

    def __init__(self, message: str = "mutual CHAP failed: wrong target name or secret") -> None:
        super().__init__(message)


class LoginRedirected(SessionError):
    """The target redirected the login (RFC 7143 §11.13.5, class 1) to ``address``, which is ``host:port``."""

    def __init__(self, address: str) -> None:
        super().__init__(f"the target has moved to {address}")
        self.address = address
