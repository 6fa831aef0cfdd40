"""Wire format of the HTTP API, which carries the management commands, such as ``pairvol volume add``.

A request is a POST to :func:`command_path`, whose body is a JSON object with the arguments. The response is the result,
or a :class:`Failure` with the status in ``HTTP_STATUSES``. If the request accepts ``STREAM_TYPE``, the response to an
admitted command has status 200 instead, and one :class:`StreamLine` per line.

A command that changes something continues if its client disconnects.
"""

from typing import Any

from storage_model.errors import ErrorCode, UserError
from storage_model.formats import Message
from target.api.progress import Progress

# Not a `type` statement, because it is passed where a class is expected.
JsonObject = dict[str, Any]

DEFAULT_API_PORT = 3265
API_VERSION = 1
"""The number in each path. Within one number, the API only gains commands, optional arguments and result fields."""
OPENAPI_PATH = f"/v{API_VERSION}/openapi.json"
JSON_TYPE = "application/json"
STREAM_TYPE = "application/x-ndjson"
SESSION_HEADER = "pairvol-session"
"""A precondition: the array has an iSCSI session between these two addresses, the initiator's and the portal's."""
MAX_REQUEST_BYTES = 64 << 10
MAX_REPLY_BYTES = 8 << 20
KEEPALIVE_SECONDS = 1.0
"""The longest pause in a stream."""

HTTP_STATUSES = {
    ErrorCode.INVALID_REQUEST: 400,
    ErrorCode.UNAUTHORIZED: 401,
    ErrorCode.FORBIDDEN: 403,
    ErrorCode.NOT_FOUND: 404,
    ErrorCode.REFUSED: 409,
    ErrorCode.NEEDS_FORCE: 409,
    ErrorCode.UNFINISHED: 409,
    ErrorCode.DAMAGED: 409,
    ErrorCode.CANCELLED: 409,
    ErrorCode.PEER_UNAVAILABLE: 424,
    ErrorCode.UNREACHABLE: 424,
    ErrorCode.BUSY: 429,
    ErrorCode.INTERNAL: 500,
}


def command_path(name: str) -> str:
    """Return the path of a command: ``/v1/volume/add``, or ``/v1/site/set/portal`` for ``site set --portal``."""
    return f"/v{API_VERSION}/" + "/".join(word.removeprefix("--") for word in name.split())


class Failure(Message, frozen=True):
    """An error. ``code`` is stable, whereas the texts are for people."""

    problem: str
    fix: str
    code: ErrorCode = ErrorCode.REFUSED

    @classmethod
    def of(cls, error: UserError) -> Failure:
        return cls(error.problem, error.fix, error.code)

    def to_error(self) -> UserError:
        return UserError(self.problem, fix=self.fix, code=self.code)


class StreamLine(Message, frozen=True, omit_defaults=True):
    """One line of a streamed response. The last has ``result`` or ``error``, and an empty object is a keepalive."""

    progress: Progress | None = None
    result: JsonObject | None = None
    error: Failure | None = None
