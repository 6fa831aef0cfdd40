"""The stored intents of this site, with which an interrupted command completes or is undone by itself. [IO]

The catalog has the changes that both sites make. A command that takes several durable steps at one site instead stores
an *intent* before the first, and deletes it after the last. If the command fails or the array stops in between,
:meth:`Intents.resume_forever` passes the intent to its function, until that returns.

That function decides by the present state, and never starts a change that the command had not begun. The operator, who
has seen an error, therefore gets no surprise at a later time.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

from msgspec import field

from storage_model.errors import UserError
from storage_model.formats import Stored
from storage_model.process.locations import SECRETS_DIRECTORY
from target.api.protocol import JsonObject
from target.array.reload import Reloader
from target.runtime.shielding import shield

log = logging.getLogger("pairvol.management")

INTENTS_FILE = "intents.json"
MIN_RETRY_SECONDS = 0.25
MAX_RETRY_SECONDS = 4.0


class StoredIntent(Stored, frozen=True):
    """The name of the function that resumes a command, and its request."""

    command: str
    arguments: JsonObject


class _IntentsFile(Stored, frozen=True):
    intents: dict[str, StoredIntent] = field(default_factory=dict)
    """The intents by command and subject, so there are at most as many as commands times volumes."""


@dataclass(slots=True)
class RunningIntent:
    """The intent of a running command, which sets ``is_kept`` if it ends without an error but leaves work."""

    is_kept: bool = False


class Intents:
    """The intents in the state directory of ``reloader``. The constructor blocks, and raises UserError."""

    def __init__(self, reloader: Reloader) -> None:
        self._reloader = reloader
        self._stored = _load(reloader)
        self._saving = asyncio.Lock()
        self._commands: list[str] = []  # the keys of the running commands
        self._resumptions: dict[str, asyncio.Task[None]] = {}
        self._has_work = asyncio.Event()
        self._has_work.set()

    def find(self, command: str, subject: str) -> StoredIntent | None:
        """Return the intent that an earlier run of ``command`` has left."""
        return self._stored.get(f"{command} {subject}")

    @asynccontextmanager
    async def holding(self, subject: str, intent: StoredIntent) -> AsyncIterator[RunningIntent]:
        """Store ``intent`` for the block, and keep it if that raises. It replaces an earlier one. Raises UserError."""
        key = f"{intent.command} {subject}"
        running = RunningIntent()
        self._commands.append(key)
        try:
            await self._save(key, intent)
            yield running
            if not running.is_kept:
                with suppress(UserError):  # the command has succeeded, and its resumption will find nothing to do
                    await self._save(key, None)
        finally:
            self._commands.remove(key)
            self._has_work.set()

    async def amend(self, subject: str, intent: StoredIntent) -> None:
        """Store ``intent`` for its next resumption. It replaces an earlier one. Raises UserError."""
        await self._save(f"{intent.command} {subject}", intent)

    async def resume_forever(self, resume: Callable[[str, StoredIntent], Awaitable[object]]) -> None:
        """Call ``resume`` with the name and the value of each intent that no command holds, until cancelled.

        ``resume`` raises UserError to be called again later. One intent that waits does not delay the others.
        """
        async with asyncio.TaskGroup() as tasks:
            while await self._has_work.wait():
                self._has_work.clear()
                for key in sorted(self._stored.keys() - self._resumptions.keys() - set(self._commands)):
                    self._resumptions[key] = tasks.create_task(self._resume(key, resume))

    async def _resume(self, key: str, resume: Callable[[str, StoredIntent], Awaitable[object]]) -> None:
        """Retry the intent ``key`` until it succeeds or a command takes it over. A repeated problem is logged once."""
        problem = ""
        delay_seconds = MIN_RETRY_SECONDS
        while (intent := self._stored.get(key)) is not None and key not in self._commands:
            try:
                await resume(key, intent)
                if self._stored.get(key) is intent:  # otherwise it was replaced meanwhile, and runs again
                    await self._save(key, None)
            except UserError as error:
                if error.problem != problem:
                    log.warning("%s: its remaining steps cannot run yet: %s; retrying", key, error.problem)
                problem = error.problem
                await asyncio.sleep(delay_seconds)
                delay_seconds = min(2 * delay_seconds, MAX_RETRY_SECONDS)

        del self._resumptions[key]

    async def _save(self, key: str, intent: StoredIntent | None) -> None:
        async def save() -> None:
            async with self._saving:
                intents = {each: value for each, value in self._stored.items() if each != key}
                if intent is not None:
                    intents[key] = intent
                data = _IntentsFile(intents).encode().encode() if intents else None
                await self._reloader.write_secret(INTENTS_FILE, data)
                self._stored = intents
                self._has_work.set()

        await shield(save())  # a cancelled command must not leave a stored intent that is not in effect


def _load(reloader: Reloader) -> dict[str, StoredIntent]:
    try:
        return _IntentsFile.decode(reloader.files.read_secret(INTENTS_FILE) or "{}").intents
    except ValueError as error:
        path = reloader.files.state_dir / SECRETS_DIRECTORY / INTENTS_FILE
        log.error("%s is damaged: %s; repeat any command that pairvol health reports as unfinished", path, error)
        return {}
