"""The server of the HTTP API in ``target.api.protocol``. [IO]

A request is authenticated before its body is read or its path is looked up, so that a client without a token learns
nothing. The management service then starts the command in a task of its own, and the connection only relays its output.
"""

import asyncio
import logging
from collections.abc import Awaitable, Mapping
from functools import cache, partial
from http import HTTPStatus
from pathlib import Path

from storage_model.errors import ErrorCode, UserError
from storage_model.event_marks import STEP
from storage_model.formats import decode_json, encode_json
from storage_model.process.listening_sockets import Purpose
from storage_model.quoting import quote, shorten
from target.api.progress import Progress
from target.api.protocol import (
    HTTP_STATUSES,
    JSON_TYPE,
    KEEPALIVE_SECONDS,
    MAX_REQUEST_BYTES,
    OPENAPI_PATH,
    SESSION_HEADER,
    STREAM_TYPE,
    Failure,
    JsonObject,
    StreamLine,
    command_path,
)
from target.catalog.catalog import ApiToken
from target.configuration.api_listener import ApiListener
from target.configuration.config import ArrayConfig
from target.management.services.api.openapi import encode_openapi
from target.management.services.command_service import Caller, ManagementService, RunningCommand
from target.network.http import HttpError, HttpServerStream, RequestHead
from target.network.listener import Client, Listener
from target.network.tls import create_context
from target.network.unix_socket import bind_private_socket, find_peer_user, remove_socket

log = logging.getLogger("pairvol.management")

TRANSFER_TIMEOUT_SECONDS = 30.0
"""The time limit for a client to begin its next request, to send it, and to accept each part of the response."""
_LINGER_SECONDS = 2.0
_COMMON_HEADERS = {"Cache-Control": "no-store"}


class ApiServer:
    """The listeners of the API."""

    def __init__(self, service: ManagementService) -> None:
        context = service.new_context("the API")
        self._array = context.array
        self._catalog = context.catalog
        commands = service.load_handlers().commands.values()
        self._commands_by_path = {command_path(command.name): command for command in commands}
        self._encode_openapi = cache(partial(encode_openapi, commands))
        self._service = service
        self._local = Listener("admin socket", self._serve, lambda: None)
        self._socket_path: Path | None = None
        self._tls = create_context(is_server=True)
        self._remote = Listener("API", self._serve, lambda: self._tls)
        self._settings: ApiListener | None = None

    async def follow(self, config: ArrayConfig) -> None:
        """Make the TLS listener match a configuration. Raises UserError."""
        settings = config.api
        await self._remote.follow(self._array.sockets, Purpose.API, None if settings is None else settings.listen)
        if settings is not None and settings != self._settings:
            self._tls = create_context(is_server=True, own=settings.key_pair)
            log.info("API: serving https://%s", settings.listen, extra=STEP)
        self._settings = settings

    async def listen_on_admin_socket(self, path: Path) -> None:
        """Serve the local administrators at ``path``. A failure is only logged, because hosts do not depend on it."""
        try:
            await self._local.listen_on_socket(bind_private_socket(path))
        except OSError as error:
            log.warning("%s: cannot listen: %s; commands cannot use the admin socket", path, error.strerror or error)
            return
        self._socket_path = path

    async def stop(self) -> None:
        """Close all connections. Their commands belong to the management service."""
        if self._socket_path is not None:
            remove_socket(self._socket_path)
        await self._local.stop()
        await self._remote.stop()

    async def _serve(self, client: Client) -> None:
        http = HttpServerStream(client.reader, client.writer)
        while http.is_reusable:
            try:
                await self._serve_request(client, http)
            except HttpError as error:
                failure = Failure(str(error), "correct the request", ErrorCode.INVALID_REQUEST)
                await _respond(http, error.status, failure.encode())
            except UserError as error:
                await _respond_with_error(http, error)
        await http.linger(_LINGER_SECONDS)

    async def _serve_request(self, client: Client, http: HttpServerStream) -> None:
        """Serve the next request. Raises HttpError or UserError if no response has begun."""
        async with asyncio.timeout(TRANSFER_TIMEOUT_SECONDS):
            head = await http.read_head()
            caller = self._authenticate(client, head)
            client.admit()
            body = await http.read_body(MAX_REQUEST_BYTES)
        caller.check_validity()  # the token may have been revoked while the body arrived
        self._check_session(head)

        if head.path == OPENAPI_PATH:
            _require_method(head, "GET")
            await _respond(http, HTTPStatus.OK, self._encode_openapi())
            return

        if (command := self._commands_by_path.get(head.path)) is None:
            fix = f"use the pairvol of the array's version, or see {OPENAPI_PATH}"
            raise UserError(f"the array has no command {quote(head.path)}", fix=fix, code=ErrorCode.NOT_FOUND)
        _require_method(head, "POST")

        with self._service.running(command, _parse_arguments(body), caller) as running:
            if STREAM_TYPE in head.headers.get("accept", ""):
                await _stream(client, http, running)
            else:
                await _respond_at_end(client, http, running)

    def _authenticate(self, client: Client, head: RequestHead) -> Caller:
        """Return the sender of a request. Raises UserError if it is remote, and has no valid token."""
        if not client.host:
            return Caller(find_peer_user(client.writer.get_extra_info("socket")), is_local=True)
        if self._settings is None:
            raise EOFError  # the connection has outlived its listener

        scheme, _, secret = head.headers.get("authorization", "").partition(" ")
        digest = ApiToken.hash_secret(secret.strip() if scheme.lower() == "bearer" else "")
        find_token = partial(self._find_token, digest, client.host)
        name, token = find_token()
        return Caller(f"token {name} from {client.host}", is_read_only=token.is_read_only, check_validity=find_token)

    def _find_token(self, digest: str, host: str) -> tuple[str, ApiToken]:
        """Return the valid token that has ``digest``, with its name. Raises UserError."""
        for name, token in self._catalog.version.catalog.tokens.items():
            if token.digest == digest:  # the time of a comparison of digests reveals no secret
                return name, token
        self._array.command_log.log_refusal("an API request", host, "it has no valid token")
        raise UserError(
            "the token is missing, wrong or revoked",
            fix="send the header Authorization: Bearer TOKEN, with a token from pairvol token add",
            code=ErrorCode.UNAUTHORIZED,
        )

    def _check_session(self, head: RequestHead) -> None:
        """Raise UserError if the request is meant for the array of an iSCSI session, and that is another one."""
        ends = head.headers.get(SESSION_HEADER)
        sessions = self._array.portal.logged_in
        if ends is not None and not any(ends == f"{each.peer} {each.local_address}" for each in sessions):
            raise UserError(
                "that iSCSI connection does not lead to an array of this machine",
                fix="run the command on the array's machine with -a STATE_DIR, or use a profile from pairvol token add",
                code=ErrorCode.FORBIDDEN,
            )


class _WrongMethod(UserError):
    """A request for a path that supports only the method ``allowed``."""

    def __init__(self, head: RequestHead, allowed: str) -> None:
        problem = f"{head.path} does not support the method {shorten(head.method)}"
        super().__init__(problem, fix=f"use {allowed}", code=ErrorCode.INVALID_REQUEST)
        self.allowed = allowed


def _require_method(head: RequestHead, allowed: str) -> None:
    if head.method != allowed:
        raise _WrongMethod(head, allowed)


def _parse_arguments(body: bytes) -> JsonObject:
    try:
        return decode_json(JsonObject, body or b"{}")
    except ValueError as error:
        fix = "send the arguments as a JSON object"
        raise UserError(f"invalid body: {error}", fix=fix, code=ErrorCode.INVALID_REQUEST) from None


async def _stream(client: Client, http: HttpServerStream, running: RunningCommand) -> None:
    """Send a command's progress, and then its outcome, as lines of JSON. A line without content is a keepalive."""
    await _send(http.begin_response(HTTPStatus.OK, {"Content-Type": STREAM_TYPE, **_COMMON_HEADERS}))
    is_last = False
    while not is_last:
        lines = [StreamLine(progress=each) for each in await _wait_for_news(client, running)]
        if is_last := running.has_ended:
            error = None if running.error is None else Failure.of(running.error)
            lines.append(StreamLine(result=running.result, error=error))
        await _send(http.send_piece(b"".join(line.encode() + b"\n" for line in lines or [StreamLine()])))
    await _send(http.end_response())


async def _respond_at_end(client: Client, http: HttpServerStream, running: RunningCommand) -> None:
    while not running.has_ended:
        await _wait_for_news(client, running)
    if running.error is not None:
        raise running.error
    await _respond(http, HTTPStatus.OK, encode_json(running.result))


async def _wait_for_news(client: Client, running: RunningCommand) -> list[Progress]:
    """Return the command's new progress after at most ``KEEPALIVE_SECONDS``. Raises EOFError if the client has left.

    EOF from the client may be only a half-close. It is treated as a disconnection only for a read-only command, which
    could otherwise run indefinitely.
    """
    progress = await running.take_progress(KEEPALIVE_SECONDS)
    if not running.has_ended and (client.writer.is_closing() or (running.is_read_only and client.reader.at_eof())):
        raise EOFError
    return progress


async def _respond_with_error(http: HttpServerStream, error: UserError) -> None:
    status = HTTPStatus(HTTP_STATUSES[error.code])
    headers = {"WWW-Authenticate": "Bearer"} if error.code is ErrorCode.UNAUTHORIZED else {}
    if isinstance(error, _WrongMethod):
        status = HTTPStatus.METHOD_NOT_ALLOWED
        headers = {"Allow": error.allowed}
    await _respond(http, status, Failure.of(error).encode(), headers)


async def _respond(
    http: HttpServerStream, status: HTTPStatus, document: bytes, headers: Mapping[str, str] | None = None
) -> None:
    all_headers = {"Content-Type": JSON_TYPE, **_COMMON_HEADERS, **(headers or {})}
    await _send(http.respond(status, document + b"\n", all_headers))


async def _send(sending: Awaitable[None]) -> None:
    async with asyncio.timeout(TRANSFER_TIMEOUT_SECONDS):
        await sending
