"""The interface between the management service and the handler of a command. [IO]"""

import asyncio
import json
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import Any

from storage_model.errors import UserError, did_you_mean
from storage_model.protocol.management import JsonObject
from target.array.array import Array
from target.array.reload import DropIns, Reloader
from target.configuration.schema import TYPE_NAMES
from target.replication.link.interface import LinkDown
from target.replication.link.rpc import RpcConnection
from target.state.drop_in_store import DropInChanges

QUERY_TIMEOUT_SECONDS = 3.0
FIRST_CONNECTION_SECONDS = 5.0
PROGRESS_DELAY_SECONDS = 1.0  # how long a command waits for a lock before it reports the wait
LOCK, UNLOCK, STEP = "lock", "unlock", "step"
"""The RPC methods of the management service."""


class Arguments:
    """The arguments of a command. ``take`` checks their types; an argument that is JSON null counts as absent."""

    def __init__(self, command: str, values: JsonObject) -> None:
        try:
            json.dumps(values, ensure_ascii=False).encode()
        except UnicodeEncodeError:  # a drop-in cannot store it
            raise UserError(f"{command}: an argument is not valid UTF-8", fix="use another name or path") from None
        self._command = command
        self._values = {key: value for key, value in values.items() if value is not None}
        self._known_keys: list[str] = []

    def key_location(self, key: str) -> str:
        """Return ``COMMAND: KEY``, the prefix of an error message about ``key``."""
        return f"{self._command}: {key}"

    def take(self, key: str, kind: type, default: Any = None, *, required: bool = False) -> Any:
        """Consume ``key`` and return its value, or ``default`` if it is absent.

        Raises UserError if the value is not of type ``kind``, or if a required key is absent.
        """
        self._known_keys.append(key)
        if key not in self._values:
            if required:
                raise UserError(f"{self.key_location(key)} is missing")
            return default
        value = self._values.pop(key)
        if not isinstance(value, kind) or (kind is int and isinstance(value, bool)):
            raise UserError(f"{self.key_location(key)} = {value!r} must be {TYPE_NAMES[kind]}")
        return value

    def reject_unknown_keys(self) -> None:
        """Raise UserError if any key has not been consumed, and suggest the closest known key."""
        for key in self._values:
            raise UserError(f"{self.key_location(key)} is not a known key{did_you_mean(key, self._known_keys)}")


class PeerUnavailable(UserError):
    """The peer is not connected, or the link was lost during a command."""


def require_trusted_link(array: Array) -> None:
    """Raise UserError unless the peer may change this array. Without authentication, any client can be the peer."""
    if array.peer is None or not array.peer.link.is_trusted:
        raise UserError(
            f"the link to {array.config.peer_site_name} is not authenticated, so it carries no configuration changes",
            fix="at both sites, set remote_copy.certificate_file, private_key_file and ca_file and run pairctl reload,"
            " then run pairctl link reconnect",
        )


@dataclass(frozen=True, slots=True)
class PeerSession:
    """The peer array, whose command lock this array holds until the block of :meth:`Context.both_sites` ends."""

    site: str
    _connection: RpcConnection
    _lock_id: str
    _origin: str

    async def call(self, step: str, /, **arguments: Any) -> JsonObject:
        """Run a row of ``PEER_STEPS`` at the peer. Raises its UserError, or PeerUnavailable."""
        message = {"step": step, "arguments": arguments, "origin": self._origin, "lock": self._lock_id}
        try:
            return await self._connection.call(STEP, message)
        except LinkDown:
            raise PeerUnavailable(
                f"the link to {self.site} was lost during the command", fix="repeat the command when the link is up"
            ) from None


@dataclass(frozen=True, slots=True)
class Context:
    """The environment of one command, or of one step that the peer has requested.

    ``origin`` describes who entered the command, and where. ``is_local`` is True for a session on the admin socket.
    ``progress`` sends one line to the operator. A command that changes anything holds :meth:`this_site` or
    :meth:`both_sites`, and leaves that block before a long wait. A step runs under the lock of its command.
    """

    array: Array
    reloader: Reloader
    origin: str
    is_local: bool
    progress: Callable[[str], None]
    _lock: asyncio.Lock

    @property
    def drop_ins(self) -> DropIns:
        """The array's drop-ins and secrets. Raises UserError if it has no state directory."""
        return self.reloader.drop_ins

    async def apply(self, changes: DropInChanges) -> list[str]:
        """Change drop-ins and reload. Return a description of the changes, or raise UserError and change nothing."""
        return await self.reloader.apply(changes)

    @asynccontextmanager
    async def this_site(self) -> AsyncIterator[None]:
        """Exclude other commands at this array for the duration of the block."""
        await self._wait_for_lock(self._lock.acquire())
        try:
            yield
        finally:
            self._lock.release()

    @asynccontextmanager
    async def both_sites(self, *, changes_peer: bool = True) -> AsyncIterator[PeerSession]:
        """Exclude other commands at both arrays for the duration of the block. Raises PeerUnavailable.

        The array with the lower serial number is locked first, which prevents a deadlock. If ``changes_peer`` is set,
        an untrusted link raises UserError before the block changes anything here.
        """
        await self._wait_for_first_connection()
        connection, config, lock_id = self._require_peer(), self.array.config, uuid.uuid4().hex
        if changes_peer:
            require_trusted_link(self.array)
        assert config.remote_copy is not None
        is_first = config.serial < config.remote_copy.peer_serial
        async with AsyncExitStack() as locks:
            if is_first:
                await locks.enter_async_context(self.this_site())
            locks.callback(connection.notify, UNLOCK, {"lock": lock_id})
            try:
                await self._wait_for_lock(connection.call(LOCK, {"lock": lock_id}))
            except LinkDown:
                raise self._not_connected() from None
            if not is_first:
                await locks.enter_async_context(self.this_site())
            yield PeerSession(config.peer_site_name, connection, lock_id, self._origin_for_peer)

    async def query_peer(self, step: str, /, **arguments: Any) -> JsonObject:
        """Run a read-only row of ``PEER_STEPS`` at the peer, without a lock. Raises UserError or PeerUnavailable."""
        message = {"step": step, "arguments": arguments, "origin": self._origin_for_peer}
        try:
            async with asyncio.timeout(QUERY_TIMEOUT_SECONDS):
                return await self._require_peer().call(STEP, message)
        except (LinkDown, TimeoutError):
            raise PeerUnavailable(f"{self.array.config.peer_site_name} does not respond") from None

    @property
    def _origin_for_peer(self) -> str:
        return f"{self.origin} at {self.array.config.site_name}"

    async def _wait_for_first_connection(self) -> None:
        """Give sites that have just been set up and started a moment to connect, so that a script need not poll."""
        array, loop = self.array, asyncio.get_running_loop()
        is_new = array.peer is None or array.peer.identity is None
        if is_new and array.config.state_dir is not None and "site" in self.drop_ins.documents:
            deadline = loop.time() + FIRST_CONNECTION_SECONDS
            while (array.peer is None or array.peer.rpc is None) and loop.time() < deadline:  # noqa: ASYNC110 - no event
                await asyncio.sleep(0.05)

    def _require_peer(self) -> RpcConnection:
        peer = self.array.peer
        if peer is None:
            raise PeerUnavailable(
                "this array has no second site", fix="add one with pairvol join, or with [remote_copy]"
            )
        if peer.rpc is None:
            raise self._not_connected()
        return peer.rpc

    def _not_connected(self) -> PeerUnavailable:
        site = self.array.config.peer_site_name
        return PeerUnavailable(f"{site} is not connected, so nothing was changed", fix="see pairctl health")

    async def _wait_for_lock(self, acquire: Awaitable[object]) -> None:
        timer = asyncio.get_running_loop().call_later(
            PROGRESS_DELAY_SECONDS, self.progress, "waiting for another command to finish"
        )
        try:
            await acquire
        finally:
            timer.cancel()


Handler = Callable[[Context, Arguments], Awaitable[JsonObject]]


@dataclass(frozen=True, slots=True)
class Command:
    """One row of ``COMMANDS`` or ``PEER_STEPS``. The handler returns the result, or raises UserError.

    ``local_only`` restricts a command to the admin socket, because it takes a path or returns a secret.
    ``is_read_only`` commands are not logged, and such steps need no lock.
    """

    handler: Handler
    local_only: bool = False
    is_read_only: bool = False
