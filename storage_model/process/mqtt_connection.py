"""A background connection to an MQTT broker that reconnects indefinitely. [IO]"""

import asyncio
import ssl
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from logging import INFO, WARNING, Logger
from socket import socket
from typing import Any

import aiomqtt
from aiomqtt.exceptions import MqttConnectError

from storage_model.errors import UserError
from storage_model.options.address import is_loopback
from storage_model.options.broker import Broker
from storage_model.options.secret import Secret, SecretSource
from storage_model.process.log_rate_limit import LogRateLimit
from storage_model.process.pem_files import anonymous_file, create_outside_context, read_pem, read_private_key
from storage_model.process.secret_files import read_secret

_RETRY_SECONDS = 1.0
_BROKER_TIMEOUT_SECONDS = 5.0
_LOG_BURST_LINES = 10
_LOG_LINES_PER_SECOND = 1 / 300


class _Client(aiomqtt.Client):
    """A client that never waits to write to a closed socket.

    aiomqtt 2.5.1 registers the descriptor one loop iteration after a publish. If the connection has ended meanwhile,
    that logs a traceback, or registers another socket that has got the same number.
    """

    async def __aexit__(self, *error: Any) -> None:
        if self._disconnected.done() and not self._disconnected.cancelled():
            self._disconnected.exception()  # otherwise asyncio logs it as never retrieved, unless messages are read
        await super().__aexit__(*error)

    def _on_socket_register_write(self, client: Any, userdata: Any, sock: Any) -> None:
        self._loop.call_soon_threadsafe(self._watch_if_open, sock)  # the connect runs in a thread

    def _watch_if_open(self, sock: socket) -> None:
        if sock.fileno() >= 0:
            self._loop.add_writer(sock.fileno(), self._send_queued)

    def _send_queued(self) -> None:
        try:
            self._client.loop_write()
        except OSError as error:
            if not self._disconnected.done():
                self._disconnected.set_exception(error)


class MqttConnection:
    """A self-reconnecting MQTT client.

    The constructor reads the password and certificates. It raises UserError, which never contains a secret.
    """

    def __init__(self, broker: Broker, log: Logger) -> None:
        self._broker = broker
        self._password = _read_password(broker)
        self._tls = _make_tls_context(broker) if broker.tls else None
        self._log = log
        self._log_limit = LogRateLimit(_LOG_BURST_LINES, _LOG_LINES_PER_SECOND)
        is_local = broker.host == "localhost" or is_loopback(broker.host)
        if self._password is not None and not broker.tls and not is_local:
            log.warning("MQTT broker %s: the password is sent unencrypted; use mqtts://", broker)

    @contextmanager
    def reloading_credentials(self) -> Iterator[None]:
        """Read the password and certificates again, for the next connection, unless the body raises."""
        loaded = _read_password(self._broker), _make_tls_context(self._broker) if self._broker.tls else None
        yield
        self._password, self._tls = loaded

    async def run(
        self,
        will: Callable[[], aiomqtt.Will],
        serve: Callable[[aiomqtt.Client], Awaitable[None]],
        *,
        keepalive: int,
        identifier: str | None = None,
    ) -> None:
        """Connect, run ``serve``, and reconnect on failure, until cancelled. Repeats of an error are not logged."""
        last_error = ""
        while True:
            try:
                async with self._make_client(will(), keepalive, identifier) as client:
                    last_error = ""
                    self._log_limited(INFO, "connected to the MQTT broker at %s", self._broker)
                    await serve(client)
            except aiomqtt.MqttError as error:
                if is_cancelled():  # DISCONNECT failed, and its error replaced the CancelledError
                    raise asyncio.CancelledError from None

                if str(error) != last_error:
                    last_error = str(error)
                    problem = "rejected the login" if isinstance(error, MqttConnectError) else "cannot be reached"
                    self._log_limited(
                        WARNING,
                        "the MQTT broker at %s %s: %s; retrying, I/O is not affected",
                        self._broker,
                        problem,
                        last_error,
                    )

            await asyncio.sleep(_RETRY_SECONDS)

    def _make_client(self, will: aiomqtt.Will, keepalive: int, identifier: str | None) -> aiomqtt.Client:
        return _Client(
            self._broker.host,
            self._broker.port,
            username=self._broker.user,
            password=None if self._password is None else self._password.value.decode(),
            tls_context=self._tls,
            identifier=identifier,
            will=will,
            timeout=_BROKER_TIMEOUT_SECONDS,
            keepalive=keepalive,
        )

    def _log_limited(self, level: int, text: str, *arguments: object) -> None:
        if self._log_limit.try_acquire(asyncio.get_running_loop().time()) is not None:
            self._log.log(level, text, *arguments)


def is_cancelled() -> bool:
    """Return whether the current task has a pending cancellation."""
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def _read_password(broker: Broker) -> Secret | None:
    if broker.password_file is None and broker.password_env is None:
        return None
    key = "password_env" if broker.password_file is None else "password_file"
    source = SecretSource(broker.password_file, broker.password_env, broker.key_label(key))
    secret = read_secret(source, "password", 1)
    try:
        secret.value.decode()
    except UnicodeDecodeError:
        raise UserError(f"{source.location}: the password is not UTF-8", fix="store it as UTF-8 text") from None
    return secret


def _make_tls_context(broker: Broker) -> ssl.SSLContext:
    """Return a client context with the broker's CA and client certificate. Raises UserError."""
    key = "ca_file"  # the setting to which an error refers
    try:
        if broker.ca_file is None:
            context = create_outside_context()
        else:
            with anonymous_file(read_pem(broker.ca_file, broker.key_label(key))) as path:
                context = create_outside_context(cafile=path)

        if broker.certificate_file is not None and broker.private_key_file is not None:
            key = "certificate_file"
            private_key = read_private_key(broker.private_key_file, broker.key_label("private_key_file"))
            certificate = read_pem(broker.certificate_file, broker.key_label(key))
            with anonymous_file(f"{certificate}\n{private_key}") as path:
                context.load_cert_chain(path, password="")  # so that OpenSSL never prompts on the terminal
    except OSError as error:  # includes ssl.SSLError
        reason = getattr(error, "reason", None) or error.strerror or error
        raise UserError(
            f"{broker.key_label(key)}: {getattr(broker, key)}: {reason}", fix="name a readable file in PEM format"
        ) from None
    return context
