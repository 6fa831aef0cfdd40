"""Runs of plain commands in a session with digests: taken off what comes, and put on what leaves. [C]"""

from collections.abc import Callable, Sequence
from struct import Struct
from typing import Final

from crc32c import crc32c

from storage_model.standards.iscsi_codes import BHS_LENGTH, Opcode
from storage_model.standards.iscsi_stream import DIGEST_LENGTH
from storage_model.volume import Buffer
from target.iscsi.lane import Lane
from target.iscsi.write_run import WriteRun

_COMMAND: Final = int(Opcode.SCSI_COMMAND)
_COPIED_BYTES: Final = 32 << 10
"""A longer data segment costs more to copy than its command does the long way."""
_lengths_of: Final = Struct(">4xI").unpack_from  # TotalAHSLength and DataSegmentLength (§11.2.1.4)
_word_at: Final = Struct("<I").unpack_from


class DigestLane:
    """Like :class:`Lane`, of a connection that has ``header`` or ``data`` digests, or both (§13.1)."""

    def __init__(self, lane: Lane, header: bool, data: bool) -> None:
        self._lane = lane
        self._header = DIGEST_LENGTH if header else 0
        self._data = DIGEST_LENGTH if data else 0
        self._plain = memoryview(b"")
        self._ends: dict[int, int] = {}  # of PDUs: there, and in what was received
        self.awaited = 0
        self.refused = 0

    @property
    def commands(self) -> int:
        return self._lane.commands

    @property
    def runs(self) -> bool:
        return self._lane.runs

    @property
    def written(self) -> Callable[[bool], None] | None:
        return self._lane.written

    @written.setter
    def written(self, written: Callable[[bool], None]) -> None:
        self._lane.written = written

    def run(self, received: memoryview, now: float) -> tuple[int, Sequence[Buffer]]:
        """See :meth:`Lane.run`."""
        self._plain = self._taken_off(received)
        done, answers = self._lane.run(self._plain, now)
        if self._lane.written is not None:
            return len(received), ()
        if done < len(self._plain):
            self.awaited = 0
        self.refused = self._ends[done + self._lane.refused] - self._ends[done]
        return self._ends[done], self._put_on(answers)

    def leave_behind(self, received: memoryview) -> tuple[Sequence[Buffer], WriteRun, int]:
        """See :meth:`Lane.leave_behind`."""
        answers, run, end = self._lane.leave_behind(self._plain)
        return self._put_on(answers), run, self._ends[end]

    def _taken_off(self, received: memoryview) -> memoryview:
        """The commands that are there as a whole and undamaged, without their digests."""
        parts: list[memoryview] = []
        position = there = self.awaited = 0
        end, header_length = len(received), BHS_LENGTH + self._header
        self._ends = ends = {0: 0}
        while position < end:
            data = position + header_length
            if data > end:
                self.awaited = header_length
                break
            header = received[position : position + BHS_LENGTH]
            if self._header and crc32c(header) != _word_at(received, position + BHS_LENGTH)[0]:
                break  # nothing in it can be believed
            (length,) = _lengths_of(header)  # more than any data segment if there is an AHS
            after = data + length + (self._data if length else 0)
            if received[position] != _COMMAND or length > _COPIED_BYTES or length & 3:
                break
            if after > end:
                self.awaited = after - position
                break
            parts.append(header)
            if length:
                segment = received[data : data + length]
                if self._data and crc32c(segment) != _word_at(received, data + length)[0]:
                    break
                parts.append(segment)
            position, there = after, there + BHS_LENGTH + length
            ends[there] = position
        return memoryview(b"".join(parts))[:there]

    def _put_on(self, answers: Sequence[Buffer]) -> Sequence[Buffer]:
        buffers: list[Buffer] = []
        for pdus in answers:
            position, pdus = 0, memoryview(pdus)
            while position < len(pdus):
                (length,) = _lengths_of(pdus, position)
                header, data = pdus[position : position + BHS_LENGTH], position + BHS_LENGTH
                buffers.append(header)
                if self._header:
                    buffers.append(crc32c(header).to_bytes(DIGEST_LENGTH, "little"))
                position = data + length
                if length:
                    segment = pdus[data:position]
                    buffers.append(segment)
                    if self._data:
                        buffers.append(crc32c(segment).to_bytes(DIGEST_LENGTH, "little"))
        return buffers
