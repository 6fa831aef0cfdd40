"""The client of the HTTP API in ``target.api.protocol``. Each command has its own connection. [IO]"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus
from pathlib import Path

from storage_model.errors import ErrorCode, UserError
from storage_model.formats import Request, encode_json, from_json_value
from storage_model.options.address import Address
from storage_model.process.locations import ADMIN_SOCKET, short_socket_path
from target.api.command import CommandSpec
from target.api.progress import Progress
from target.api.protocol import (
    JSON_TYPE,
    KEEPALIVE_SECONDS,
    MAX_REPLY_BYTES,
    MAX_REQUEST_BYTES,
    STREAM_TYPE,
    Failure,
    JsonObject,
    StreamLine,
    command_path,
)
from target.network.dialer import WrongServer, describe_network_error, dial
from target.network.http import HttpClientStream

type Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]
type OnProgress = Callable[[Progress], None]


class Unreachable(UserError):
    """The connection to the array has failed. The command may or may not have been executed."""

    code = ErrorCode.UNREACHABLE


class CannotConnect(Unreachable):
    """No connection to the array was established, so it has not received the command."""


@dataclass(frozen=True, slots=True)
class ApiClient:
    """The API of the array that messages call ``label``. ``timeout_seconds`` limits its silence, not a command."""

    label: str
    connect: Callable[[], Awaitable[Streams]]
    timeout_seconds: float
    headers: Mapping[str, str] = field(default_factory=dict, repr=False)
    state_dir: Path | None = None
    """The directory of the admin socket, or None over TLS."""

    @staticmethod
    def on_admin_socket(state_dir: str | Path, timeout_seconds: float) -> ApiClient:
        path = Path(state_dir, ADMIN_SOCKET)
        return ApiClient(str(path), partial(_connect_to_socket, path), timeout_seconds, state_dir=path.parent)

    @staticmethod
    def over_tls(address: Address, fingerprint: bytes, token: str, timeout_seconds: float) -> ApiClient:
        """Return a client that sends ``token`` only to the server whose certificate has ``fingerprint``."""
        connect = partial(_connect_over_tls, address, fingerprint)
        return ApiClient(str(address), connect, timeout_seconds, {"Authorization": f"Bearer {token}"})

    async def call[RequestT: Request, ResultT](
        self, spec: CommandSpec[RequestT, ResultT], request: RequestT
    ) -> ResultT:
        """Like :meth:`run`, with the types of ``spec``, and without confirmations."""
        return decode_result(spec.result, await self.run(spec.name, request.as_json()))

    async def run(self, command: str, arguments: JsonObject, on_progress: OnProgress = lambda _: None) -> JsonObject:
        """Run a command, however long it takes, and return its result. Raises UserError, such as Unreachable."""
        body = encode_json(arguments)
        if len(body) > MAX_REQUEST_BYTES:
            problem = f"{command}: the arguments exceed {MAX_REQUEST_BYTES} bytes"
            raise UserError(problem, fix="give fewer or shorter arguments", code=ErrorCode.INVALID_REQUEST)

        reader, writer = await self._open()
        lines = self._exchange(HttpClientStream(reader, writer), command, body)
        try:
            while True:
                line = await self._receive(lines)
                if line.progress is not None:
                    on_progress(line.progress)
                if line.error is not None:
                    raise line.error.to_error()
                if line.result is not None:
                    return line.result
        finally:
            writer.transport.abort()
            await lines.aclose()

    async def _open(self) -> Streams:
        try:
            async with asyncio.timeout(self.timeout_seconds):
                return await self.connect()
        except WrongServer as error:
            fix = "check the profile's url, or copy the section that pairvol token add NAME prints at that site"
            raise CannotConnect(str(error), fix=fix) from None
        except OSError as error:
            problem = f"cannot connect to {self.label}: {describe_network_error(error)}"
            raise CannotConnect(problem, fix="check that the array is running") from None

    async def _receive(self, lines: AsyncIterator[StreamLine]) -> StreamLine:
        try:
            async with asyncio.timeout(self.timeout_seconds + KEEPALIVE_SECONDS):
                return await anext(lines)
        except (OSError, EOFError, ValueError) as error:
            problem = f"{self.label}: {describe_network_error(error)}"
            raise Unreachable(problem, fix="the command may be incomplete, so repeat it") from None

    async def _exchange(self, http: HttpClientStream, command: str, body: bytes) -> AsyncGenerator[StreamLine]:
        """Send the request, and yield the lines of the response. Raises OSError, EOFError or ValueError."""
        headers = {"Accept": STREAM_TYPE, "Content-Type": JSON_TYPE, **self.headers}
        if await http.request("POST", command_path(command), headers, body) != HTTPStatus.OK:
            yield StreamLine(error=Failure.decode(await http.read_body(MAX_REPLY_BYTES)))

        rest = b""
        while piece := await http.read_piece():
            *lines, rest = (rest + piece).split(b"\n")
            if len(rest) > MAX_REPLY_BYTES:
                raise ValueError(f"the reply exceeds {MAX_REPLY_BYTES} bytes")
            for line in lines:
                yield StreamLine.decode(line)
        raise EOFError


def decode_result[ResultT](kind: type[ResultT], reply: JsonObject) -> ResultT:
    """Convert the array's reply to the type ``kind``. Raises UserError."""
    try:
        return from_json_value(kind, reply)
    except ValueError as error:
        raise UserError(f"the array's reply is malformed: {error}", fix="use the pairvol of its version") from None


async def _connect_to_socket(path: Path) -> Streams:
    with short_socket_path(path) as alias:
        return await asyncio.open_unix_connection(alias)


async def _connect_over_tls(address: Address, fingerprint: bytes) -> Streams:
    dialed = await dial(address, fingerprint)
    return dialed.reader, dialed.writer
