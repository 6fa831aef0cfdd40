"""A test's record of a workload, and the states in which a power cut could have left its volumes. [IO]"""

from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any, ClassVar, NamedTuple, NoReturn

from storage_model.errors import UserError
from storage_model.process.loop_thread import LoopThread
from target.configuration.config import ArrayConfig
from target.configuration.options import list_volume_settings
from target.configuration.schema import write_value
from target.emulator.control.testbed import Testbed
from target.emulator.crash_states.images import CutVolume, ImageFile
from target.emulator.crash_states.model import LUN_SPAN, CrashModel, Cut, Loss, Piece
from target.emulator.crash_states.recorder import WriteRecorder, explain_file_error
from target.volume import Volume

_SERVED_SETTINGS = "lun block physical write-cache vendor product revision emulate max-transfer".split()
_MAX_NAMED_WRITES = 5
_MANY_WRITES = 64
"""States that lack more writes share a file of their own, because they differ much from the states between them."""


class RecordedWrite(NamedTuple):
    """A range of logical blocks that one command has changed. ``number`` counts the writes of a workload from 1."""

    number: int
    name: str
    lun: int
    lba: int
    blocks: int

    def __str__(self) -> str:
        return f"write {self.number} ({self.name}, LUN {self.lun}, LBA {self.lba}+{self.blocks})"


class Recording(AbstractContextManager["WriteLog"]):
    """The ``with`` block of :meth:`IscsiArray.record_writes`. Used as a :class:`WriteLog`, it raises UserError."""

    def __init__(self, thread: LoopThread, testbed: Testbed) -> None:
        self._block = _recording_writes(thread, testbed)

    def __enter__(self) -> WriteLog:
        return self._block.__enter__()

    def __exit__(self, *details: Any) -> bool | None:
        return self._block.__exit__(*details)

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_") or not hasattr(WriteLog, name):
            raise AttributeError(name)
        raise UserError(
            f"{name} needs the log of a recording", fix="run the workload in: with array.record_writes() as log"
        )


@contextmanager
def _recording_writes(thread: LoopThread, testbed: Testbed) -> Iterator[WriteLog]:
    """Record the array of ``testbed`` during the block. Raises UserError, or VolumeError if a store fails."""
    try:
        recorder = thread.run(testbed.start_recording())
    except OSError as error:
        raise explain_file_error(error) from None

    log = WriteLog(thread, recorder)
    try:
        yield log
    finally:
        thread.run(testbed.stop_recording())
        log.end(recorder.problem)


class WriteLog:
    """The writes of a workload, from :meth:`IscsiArray.record_writes`. It can outlive its array."""

    def __init__(self, thread: LoopThread, recorder: WriteRecorder) -> None:
        self._record = recorder.record
        self._configs = recorder.configs
        self._thread = thread
        self._recorder: WriteRecorder | None = recorder
        self._problem: UserError | None = UserError(
            "the workload is still being recorded", fix="call crash_states() after the block of record_writes()"
        )
        self._images: dict[tuple[int, bool], ImageFile] = {}

    def end(self, problem: UserError | None) -> None:
        """Release the array. A ``problem`` is raised in place of states that would be wrong."""
        self._recorder = None
        self._problem = problem

    def mark(self, value: object) -> None:
        """Note that the workload has promised something, such as a commit. Later states have ``value`` in ``marks``.

        Raises UserError after the recording.
        """
        if self._recorder is None:
            raise UserError("the recording has ended", fix="call mark() within the block of record_writes()")
        self._thread.call(partial(self._recorder.mark, value))

    def crash_states(self, limit: int | None = None) -> Iterator[CrashState]:
        """Return the distinct states in the order of time, or at most ``limit`` from all parts of the workload.

        Raises UserError during the recording, if that has missed a change, or if the workload has written nothing.
        """
        if self._problem is not None:
            raise self._problem
        if limit is not None and (not isinstance(limit, int) or limit < 1):
            raise UserError(f"limit={limit!r} must be a number of at least 1, or None for all states")
        if not self._numbers:
            raise UserError(
                "no write was recorded, so the states would test nothing",
                fix="run the workload on this array, and make its host write back its cache within the block",
            )
        return self._yield_states(limit)

    def _yield_states(self, limit: int | None) -> Iterator[CrashState]:
        for number, cut in enumerate(self._model.list_cuts(limit), 1):
            CrashState.in_use = state = CrashState(self, number, cut)
            yield state
        CrashState.in_use = None

    def get_ends(self) -> tuple[CrashState, CrashState]:
        """Return the states before the first write and after the last, neither of which lacks a write.

        :meta private:
        """
        first, last = (Cut(point, Loss.NOTHING) for point in (self._model.origin + 1, len(self._model.events)))
        return CrashState(self, 0, first), CrashState(self, 0, last)

    @property
    def writes(self) -> list[RecordedWrite]:
        """The recorded writes, in the order of their execution. Raises UserError like :meth:`crash_states`."""
        if self._problem is not None:
            raise self._problem
        return [self._describe(index) for index in self._numbers]

    @cached_property
    def _model(self) -> CrashModel:
        return CrashModel(self._record.events, self._record.read_data)

    @cached_property
    def _numbers(self) -> dict[int, int]:
        """The number of each recorded write, by its index among the events."""
        indexes = (index for index in self._model.writes if index > self._model.origin)
        return {index: number for number, index in enumerate(indexes, 1)}

    def _describe(self, index: int, span: tuple[int, int] | None = None) -> RecordedWrite:
        """Return write ``index``, or its part between the two addresses of ``span``."""
        write = self._model.writes[index]
        start, end = span or (write.start, write.end)
        lun, offset = divmod(start, LUN_SPAN)
        length = self._configs[lun].block_length
        return RecordedWrite(self._numbers[index], write.name, lun, offset // length, (end - start) // length)


class CrashState:
    """The data of all volumes after one possible power cut. Its text names the writes that it lacks.

    ``start_array(state)`` serves it. A ``lun`` is the lowest one by default, and an unknown one raises UserError.
    """

    in_use: ClassVar[CrashState | None] = None
    """The state that a test has last received or used, for the message of its failure. None after a complete loop."""

    def __init__(self, log: WriteLog, number: int, cut: Cut) -> None:
        self._log = log
        self._cut = cut
        self._stage = log._model.get_stage(cut.point)
        self.number = number
        """The position among the states, from 1."""

    @property
    def marks(self) -> list[object]:
        """The values that the test had passed to :meth:`WriteLog.mark` before the power cut."""
        return self._log._record.marks[: self._stage.mark_count]

    @property
    def lost(self) -> list[RecordedWrite]:
        """The writes from before the power cut that this state lacks. Of a torn write, it has the missing blocks."""
        span = (self._cut.start, self._cut.end) if self._cut.loss is Loss.TEAR else None
        return [self._log._describe(index, span) for index in self._log._model.list_lost(self._cut)]

    @property
    def image(self) -> Path:
        """The result of :meth:`get_image` for the lowest LUN."""
        return self.get_image()

    def get_image(self, lun: int | None = None) -> Path:
        """Return a raw image of a volume, which the test may change. It exists until another state's is requested.

        Raises UserError if the file cannot be written.
        """
        log = self._log
        lun = self._use(lun)
        key = lun, len(log._model.list_lost(self._cut)) > _MANY_WRITES
        try:
            if key not in log._images:
                log._images[key] = ImageFile(log._model, log._record, lun)
            return log._images[key].show(self._cut, f"state-{self.number}-lun{lun}.img")
        except OSError as error:
            raise explain_file_error(error) from None

    def read(self, lba: int = 0, blocks: int = 1, *, lun: int | None = None) -> bytes:
        """Return logical blocks, without an image and without any changes to it. Raises UserError for a bad range."""
        log = self._log
        lun = self._use(lun)
        length = log._configs[lun].block_length
        block_count = dict(self._stage.sizes)[lun] // length
        if not (isinstance(lba, int) and isinstance(blocks, int) and 0 <= lba < lba + blocks <= block_count):
            raise UserError(
                f"lba={lba!r}, blocks={blocks!r} is not a range of LUN {lun}",
                fix=f"give at least one of the blocks 0 to {block_count - 1}",
            )

        data = bytearray(blocks * length)
        first = lun * LUN_SPAN + lba * length
        last = first + len(data)
        for start, end, position in log._model.list_pieces(self._cut, log._model.find_segments(first, last)):
            if position is not None:
                low, high = max(start, first), min(end, last)
                data[low - first : high - first] = log._record.read_data(position + low - start, high - low)
        return bytes(data)

    def list_changes(self, shown: CrashState | None) -> tuple[Path, list[Piece], bool]:
        """Return the file with the record's data, and the pieces that turn LUN 0 of ``shown`` into this state's.

        The last result is True if they start from zeros instead, because ``shown`` is no state of this log.

        :meta private:
        """
        model = self._log._model
        segments: Iterable[int] = model.find_segments(0, LUN_SPAN)
        is_first = shown is None or shown._log is not self._log
        if shown is not None and not is_first:
            segments = model.list_differences(shown._cut, self._cut, model.find_segments(0, LUN_SPAN))
        return self._log._record.path, list(model.list_pieces(self._cut, segments)), is_first

    def list_volume_options(self) -> list[str]:
        """Return the ``--volume`` values of empty volumes in memory that are like the recorded ones."""
        keys = {name: key for name, key in list_volume_settings().items() if name in _SERVED_SETTINGS}
        options = []
        for lun, size_bytes in self._stage.sizes:
            config = self._log._configs[lun]
            settings = [str(size_bytes), "memory", "thin" if config.is_thin else "full"]
            for name, key in keys.items():
                if (value := getattr(config, key.attribute)) is not None:
                    settings.append(f"{name}={write_value(key, value)}")
            options.append(",".join(settings))
        return options

    def add_data(self, config: ArrayConfig) -> ArrayConfig:
        """Give this state's data to the volumes of :meth:`list_volume_options` in ``config``."""
        volumes = (each if each.is_managed else replace(each, initial_data=self) for each in config.volumes)
        return replace(config, volumes=tuple(volumes))

    def cover(self, store: Volume, lun: int) -> Volume:
        """Implement ``InitialData``."""
        return CutVolume(store, self._log._model, self._log._record, self._cut, self._use(lun))

    def _use(self, lun: int | None) -> int:
        """Make this the state in use, and return the LUN that ``lun`` selects."""
        CrashState.in_use = self
        luns = sorted(self._log._configs)
        if lun is not None and lun not in luns:
            raise UserError(f"LUN {lun!r} was not recorded", fix=f"use {', '.join(map(str, luns))}")
        return luns[0] if lun is None else lun

    def __repr__(self) -> str:
        return f"<{self}>"

    def __str__(self) -> str:
        log = self._log
        last = next((index for index in reversed(range(self._cut.point)) if index in log._numbers), None)
        time = "before the first write" if last is None else f"after {log._describe(last)}"
        if marks := self.marks:
            time += f", with the latest mark {marks[-1]!r}"

        lost = self.lost
        if self._cut.loss is Loss.TEAR:
            loss = f"that write is torn, and lacks LBA {lost[0].lba}+{lost[0].blocks}"
        elif len(lost) > _MAX_NAMED_WRITES:
            loss = f"lacks the {len(lost)} unflushed writes from {lost[0]} to {lost[-1]}"
        else:
            loss = f"lacks {', '.join(map(str, lost)) or 'nothing'}"
        return f"crash state {self.number}: power cut {time}; {loss}"


def note_state_in_use(error: BaseException | None) -> None:
    """Add the state that a test was using to its ``error``, if it has failed, and forget that state."""
    if error is not None and CrashState.in_use is not None:
        error.add_note(f"while using {CrashState.in_use}")
    CrashState.in_use = None
