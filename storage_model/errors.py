"""The exception hierarchy, classified by the party that caused the error.

Handlers raise, and one place per layer converts the exception into a response. ``target.scsi.device_server`` turns
:class:`CheckCondition` into status and sense data. The iSCSI connection turns :class:`RemoteProtocolError` into a
Reject or a Login Response.
"""

import difflib
import errno
from collections.abc import Iterable, Sequence
from enum import StrEnum, auto

from storage_model.quoting import escape_controls, quote, shorten
from storage_model.standards.scsi_sense_codes import format_sense

MAX_LISTED_NAMES = 4
_MAX_SUGGESTED_NAMES = 8
_MAX_PROBLEM_LENGTH = 2000
_KEPT_END_LENGTH = 300


class PairvolError(Exception):
    """Base class of the errors in this module."""


class ErrorCode(StrEnum):
    """The class of an error, for programs. ``target/docs/automation.md`` explains the values, which never change."""

    REFUSED = auto()
    INVALID_REQUEST = auto()
    NOT_FOUND = auto()
    NEEDS_FORCE = auto()
    PEER_UNAVAILABLE = auto()
    UNFINISHED = auto()
    DAMAGED = auto()
    BUSY = auto()
    CANCELLED = auto()
    UNAUTHORIZED = auto()
    FORBIDDEN = auto()
    UNREACHABLE = auto()
    INTERNAL = auto()


class UserError(PairvolError):
    """An error in the configuration or in a command, which is reported as one line: ``problem; fix``.

    ``problem`` names the option or key and the bad value. ``fix`` is an instruction, or "" if the problem states the
    valid input. The architecture rule ``errors_have_a_fix`` checks that. ``code`` defaults to that of the class.

    Control characters are escaped. A problem that has a huge value loses its middle, unless it lists losses to confirm.
    """

    code = ErrorCode.REFUSED

    def __init__(self, problem: str, *, fix: str = "", code: ErrorCode | None = None) -> None:
        self.code = code or self.code
        problem = escape_controls(problem)
        if len(problem) > _MAX_PROBLEM_LENGTH and self.code is not ErrorCode.NEEDS_FORCE:
            end = problem[-_KEPT_END_LENGTH:]  # it usually has the cause
            problem = shorten(problem, _MAX_PROBLEM_LENGTH - _KEPT_END_LENGTH) + end
        self.problem = problem
        self.fix = escape_controls(fix)
        super().__init__(f"{self.problem}; {self.fix}" if fix else self.problem)

    @staticmethod
    def of(error: Exception) -> UserError:
        """Return ``error`` if it is a UserError, and otherwise one whose problem is its message."""
        return error if isinstance(error, UserError) else UserError(str(error), fix="")

    def within(self, context: str) -> UserError:
        """Return this error with ``context``, such as a file or a site, before its problem."""
        return UserError(f"{context}: {self.problem}", fix=self.fix, code=self.code)

    def followed_by(self, *remarks: str) -> UserError:
        """Return this error with ``remarks``, such as further steps, after its fix."""
        return UserError(self.problem, fix="; ".join(filter(None, (self.fix, *remarks))), code=self.code)


class UnknownName(UserError):
    """This site has no volume ``name`` or, if ``snapshot`` is given, no such snapshot of it. The other site may."""

    code = ErrorCode.NOT_FOUND

    def __init__(self, problem: str, name: str, snapshot: str | None = None) -> None:
        super().__init__(problem)
        self.name = name
        self.snapshot = snapshot


class NotConfirmed(UserError):
    """The refusal of a command that has a loss which the operator has not accepted."""

    code = ErrorCode.NEEDS_FORCE


class LocalProtocolError(PairvolError):
    """A bug: local code used a protocol state machine in a way that its current state does not allow."""


class RemoteProtocolError(PairvolError):
    """A protocol violation by the remote end.

    ``reason`` is the code to send back: a Reject reason (RFC 7143 §11.17.1) or a Login status
    (class << 8 | detail, §11.13.5), as documented by the layer that raises the error.
    """

    def __init__(self, message: str, reason: int) -> None:
        super().__init__(message)
        self.reason = reason


class CheckCondition(PairvolError):
    """The failure of a SCSI command with CHECK CONDITION status.

    ``asc_ascq`` is one 16-bit number with the ASC in the high byte. ``information`` is the INFORMATION field: an LBA or
    a count, depending on the ASC. ``field_pointer`` is the offset of the invalid byte in the CDB or, with
    ``in_parameter_list``, in the parameter list (SPC-4 4.5.2.4.2). ``bit_pointer`` is the leftmost bit of the invalid
    field. ``progress`` is the progress indication of a running operation, in 65536ths (SPC-4 4.5.2.4.4).
    """

    def __init__(
        self,
        sense_key: int,
        asc_ascq: int,
        *,
        information: int | None = None,
        field_pointer: int | None = None,
        in_parameter_list: bool = False,
        bit_pointer: int | None = None,
        progress: int | None = None,
    ) -> None:
        super().__init__(format_sense(sense_key, asc_ascq))
        self.sense_key = sense_key
        self.asc_ascq = asc_ascq
        self.information = information
        self.field_pointer = field_pointer
        self.in_parameter_list = in_parameter_list
        self.bit_pointer = bit_pointer
        self.progress = progress


def fix_for_file(error: OSError) -> str:
    """Return the fix for a failed operation on a file or a directory."""
    match error.errno:
        case errno.ENOENT | errno.ENOTDIR:
            return "correct the path, or create what is missing"
        case errno.EISDIR:
            return "name a file, not a directory"
        case errno.EACCES | errno.EPERM:
            return "give this user access to it, or use sudo"
        case errno.ENOSPC | errno.EDQUOT | errno.EFBIG:
            return "free some space, or use a larger file system"
        case errno.EROFS:
            return "mount it read-write, or choose another path"
    return "check the path, and look for disk errors with dmesg"


def fix_for_listening(error: OSError) -> str:
    """Return the fix for a failure to listen on an address."""
    match error.errno:
        case errno.EADDRINUSE:
            return "choose another address or port"
        case errno.EACCES:
            return "choose a port above 1023, or use sudo"
    return "give an address of this machine, as ip address shows it"


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """Return the suffix ``: did you mean X?`` with the closest match for ``word``, or "" if none is close."""
    by_lower_case = {each.lower(): each for each in known}
    found = difflib.get_close_matches(word[:_MAX_PROBLEM_LENGTH].lower(), by_lower_case, 1, 0.7)
    return f": did you mean {by_lower_case[found[0]]}?" if found else ""


def suggest_name(word: str, known: Iterable[str]) -> str:
    """Return the suffix for an unknown name: the closest of the ``known`` names, or else the first few of them."""
    names = sorted(known)
    if bare := [name for name in names if word.startswith((f"{name}:", f"{name}=", f"{name},"))]:
        suffix = word.removeprefix(bare[-1])  # may ask for protection, as in db:ro
        return f"; {bare[-1]} exists, but a name takes no suffix, so find the option for {quote(suffix)} with --help"
    listed = ", ".join(names[:_MAX_SUGGESTED_NAMES]) + (", ..." if len(names) > _MAX_SUGGESTED_NAMES else "")
    # VOLUME@SNAPSHOT is no typing error for VOLUME: a corrected command would act on the whole volume.
    candidates = [name for name in names if "@" in name] if "@" in word else names
    return did_you_mean(word, candidates) or (
        f"; choose one of these: {listed}" if names else "; there are none yet, so add one first"
    )


def list_names(names: Sequence[str]) -> str:
    """Join the first few names with commas, and count the others."""
    if len(names) <= MAX_LISTED_NAMES:
        return ", ".join(names)
    return f"{', '.join(names[: MAX_LISTED_NAMES - 1])} and {len(names) - MAX_LISTED_NAMES + 1} more"
