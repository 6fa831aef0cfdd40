"""The rescue of a volume file that was deleted while open, and that Linux would discard at the close. [IO]

A deleted file cannot be linked again, so it is copied. A service manager allows a stop only a minute, which is too
short for a large file. The copy therefore starts when the deletion is noticed, and follows the hosts' writes, while the
deleted file stays in service. The close adds the last writes, and gives the copy its final name.
"""

import asyncio
import logging
import os
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from threading import Lock

from storage_model.shell import format_command
from storage_model.volume import MediumFailure
from target.runtime.background_tasks import BackgroundTasks
from target.volumes.copies.live_copy import LiveCopy
from target.volumes.opening.open_file import OpenFile
from target.volumes.store_access import StoreUnresponsive, access_store

log = logging.getLogger("pairvol.array")

PASS_PAUSE_SECONDS = 1.0
RETRY_SECONDS = 10.0


class FileRescue:
    """The rescue of ``file``, idle until that is deleted. The copy goes beside it, or else to ``state_dir``."""

    def __init__(self, file: OpenFile, state_dir: Path | None) -> None:
        self._file = file
        self._state_dir = state_dir
        self._tasks = BackgroundTasks("rescue")
        self._rescuer: _Rescuer | None = None
        self._has_ended = False

    def start(self) -> None:
        """Copy the deleted file in the background, unless that has begun, or the file is being closed."""
        if self._rescuer is None and not self._has_ended:
            log.error("volume file %s: deleted while in use; copying its data to a new file", self._file.real_path)
            self._rescuer = self._make_rescuer()
            self._tasks.add(asyncio.create_task(self._follow(self._rescuer)))

    def _make_rescuer(self) -> _Rescuer:
        directories = filter(None, (self._file.real_path.parent, self._state_dir))
        return _Rescuer(self._file, list(dict.fromkeys(directories)))

    async def _follow(self, rescuer: _Rescuer) -> None:
        while True:
            is_current = False
            with suppress(StoreUnresponsive):
                is_current = await access_store(self._file.real_path, rescuer.catch_up, None)
            await asyncio.sleep(PASS_PAUSE_SECONDS if is_current else RETRY_SECONDS)

    @asynccontextmanager
    async def completing(self) -> AsyncIterator[None]:
        """Rescue the file after the body has closed it, if it is deleted. Raises MediumFailure if its data is lost."""
        was_abandoned, self._has_ended = self._has_ended, True
        self._tasks.cancel()
        if self._rescuer is None and not (was_abandoned or self._file.is_device):
            with suppress(StoreUnresponsive):
                if await access_store(self._file.real_path, self._file.is_deleted):
                    self._rescuer = self._make_rescuer()

        try:
            yield
        finally:
            rescuer, self._rescuer = self._rescuer, None
            if rescuer is not None:
                await asyncio.to_thread(rescuer.complete)  # access_store would refuse after an overdue call

    async def abandon(self) -> None:
        """Delete any copy, because the volume no longer needs the file's data."""
        self._has_ended = True
        self._tasks.cancel()
        rescuer, self._rescuer = self._rescuer, None
        if rescuer is not None:
            with suppress(StoreUnresponsive):
                await access_store(self._file.real_path, rescuer.abandon_copy, None)


class _Rescuer:
    """The copy of the deleted ``file`` in the first of ``directories`` that can take it. Thread-safe."""

    def __init__(self, file: OpenFile, directories: Sequence[Path]) -> None:
        self._file = file
        self._path = file.real_path
        self._directories = directories
        self._source = os.dup(file.descriptor)  # it keeps the data beyond the close; -1 after the end
        self._lock = Lock()  # a cancelled task leaves its pass running
        self._copy: LiveCopy | None = None
        self._problem = ""

    def catch_up(self) -> bool:
        """Make one pass, and return False if no directory can take the copy. Blocks."""
        with self._lock:
            if self._source < 0:
                return False
            old_copy = self._copy
            problem = self._try_pass(is_last=False)

            if self._copy is not None and self._copy is not old_copy:
                log.warning(
                    "volume file %s: the rescue is ready, in %s; restart the array to complete it",
                    self._path,
                    self._copy.path,
                )
            if problem and problem != self._problem:
                log.error("volume file %s: cannot be rescued: %s; do not stop the array; retrying", self._path, problem)
            self._problem = problem
            return not problem

    def complete(self) -> None:
        """Make the last pass, after the last write. Blocks; raises MediumFailure."""
        with self._lock:
            try:
                if self._is_erased():
                    self._discard_copy()
                else:
                    self._report_result(self._try_pass(is_last=True))
            finally:
                self._close_source()  # last, because freeing a fragmented file can outlast the time for a stop

    def _is_erased(self) -> bool:
        """Return True if the removal of the volume has truncated the file. Blocks."""
        with suppress(OSError):
            return not os.fstat(self._source).st_size
        return False

    def _report_result(self, problem: str) -> None:
        if self._copy is None or problem:
            raise MediumFailure(f"the deleted file {self._path} cannot be rescued, and its data is lost: {problem}")
        if self._copy.path == self._path:
            log.warning("volume file %s: was deleted while in use, and has been put back with all data", self._path)
        else:
            command = format_command("mv {} {}", self._copy.path, self._path)
            log.warning("volume file %s: was deleted while in use; to put its data back: %s", self._path, command)

    def abandon_copy(self) -> None:
        """End any pass, and delete the copy. Blocks."""
        self._directories = ()
        if (copy := self._copy) is not None:
            copy.is_cancelled = True
        with self._lock:
            self._discard_copy()
            self._close_source()

    def _try_pass(self, *, is_last: bool) -> str:
        """Continue the present copy, or else start one in each directory in turn. Return the errors, or "". Blocks."""
        problems = {}
        present = [] if self._copy is None else [self._copy.path.parent]
        for directory in (*present, *(each for each in self._directories if is_last or each not in present)):
            try:
                if self._copy is None:
                    self._copy = LiveCopy(self._source, self._path, directory)
                    self._file.on_changed = self._copy.note_change
                if is_last:
                    self._copy.should_spare_space = False
                    self._copy.complete()
                else:
                    self._copy.catch_up()
                return ""
            except OSError as error:
                problems[directory] = f"{directory}: {error.strerror}"
                self._discard_copy()
                if not self._directories:  # abandoned
                    return ""
        return ", ".join(problems.values())

    def _discard_copy(self) -> None:
        """Delete the present copy, if there is one. Blocks."""
        copy, self._copy = self._copy, None
        self._file.on_changed = None
        if copy is not None:
            copy.delete_copy()

    def _close_source(self) -> None:
        """Let Linux free the deleted file. Blocks."""
        source, self._source = self._source, -1
        with suppress(OSError):
            os.close(source)
