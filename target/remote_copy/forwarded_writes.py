"""The fast path for host writes to the S-VOL of a stretched pair. [C]

The writes are sent to the P-VOL's array in batches (FORWARD_WRITES). That array applies them and sends back only their
IDs (FORWARDED). This array then applies the data that it has kept and acknowledges the writes, so the data crosses the
link once.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, Generic, TypeVar

from storage_model.errors import RemoteProtocolError
from storage_model.protocol.forward_frames import ForwardedWrite, encode_forwarded_writes
from storage_model.protocol.link_frames import Answer, Frame, FrameType, decode_numbers
from storage_model.volume import Buffer, InTransition, MediumFailure, NotStarted, SpaceExhausted
from target.link.interface import LinkDown
from target.remote_copy.replica import Replica
from target.remote_copy.write_batch import MAX_BATCH_BYTES, MAX_BATCH_WRITES
from target.runtime.completion import Completion

T = TypeVar("T")

_MAX_WRITES_IN_FLIGHT: Final = 512
_MAX_BYTES_IN_FLIGHT: Final = 8 << 20
"""The limits on forwarded writes in flight for one pair, by count and by bytes.

Further writes take the general path, so that one pair's slow disk does not delay other pairs.
"""
_MAX_FRAMES_IN_FLIGHT: Final = 64
"""The maximum number of FORWARD_WRITES frames in flight for one pair, to stay below the link's own limit.

Further writes wait, and are then sent together in one frame.
"""
_BACKOFF_WRITES: Final = 64
"""The number of writes that take the general path after the peer has refused a batch.

A refusal can last, for example while a port group of the peer is in standby, and each attempt sends the data over the
link for no benefit.
"""
_WRITE_ID_MODULUS: Final = 1 << 32
_DONE: Final = int(Answer.DONE)


class _PendingWrite(Generic[T]):
    """A forwarded write that has not been acknowledged to its host yet."""

    __slots__ = ("completion", "data", "epoch", "heartbeat_seq", "offset_bytes", "reservation_seq", "result")

    def __init__(self, offset_bytes: int, data: Buffer, result: T, replica: Replica) -> None:
        # The state that admitted the write. The peer rejects the write if that state is outdated.
        self.heartbeat_seq = 0 if replica.peer.heartbeat is None else replica.peer.heartbeat.last_received
        self.epoch = replica.record.committed.epoch
        self.reservation_seq = replica.reservation_seq
        self.offset_bytes = offset_bytes
        self.data = data
        self.result = result
        self.completion: Completion[T] = Completion()


class ForwardedWrites:
    """The host writes that the S-VOL of a stretched pair sends in batches to the P-VOL's array for execution."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._last_id = 0
        self._in_flight: dict[int, _PendingWrite[Any]] = {}  # by write ID
        self._bytes_in_flight = 0
        self._unsent: list[int] = []
        self._unsent_bytes = 0
        self._frames_in_flight = 0
        self._backoff_writes = 0  # the number of further writes that skip this path

    @property
    def can_forward(self) -> bool:
        """True if, as far as this array knows, the P-VOL's array accepts forwarded writes."""
        replica = self._replica
        return (
            replica.forwards_writes
            and replica.peer.pair is not None
            and replica.peer.heartbeat is not None
            and not replica.group.is_partitioned
        )

    def submit_writes(self, writes: Sequence[tuple[int, Buffer]], done: Callable[[Exception | None], None]) -> bool:
        """Queue host writes to be sent to the P-VOL's array (``BatchVolume``)."""
        if self._backoff_writes:
            self._backoff_writes -= 1
            return False
        if (
            len(self._in_flight) + len(writes) > _MAX_WRITES_IN_FLIGHT
            or self._bytes_in_flight + sum(len(data) for _, data in writes) > _MAX_BYTES_IN_FLIGHT
            or not self.can_forward
        ):
            return False
        results: list[Exception | None] = []

        def on_result(result: Exception | None) -> None:
            results.append(result)
            if len(results) == len(writes):
                done(next(filter(None, results), None))

        for offset, data in writes:
            self._queue_write(offset, data, None, more=len(writes) > 1).callback = on_result
        return True

    def _queue_write(self, offset_bytes: int, data: Buffer, result: T, *, more: bool) -> Completion[T]:
        """Queue a host write to be sent to the P-VOL's array, and return a completion that yields ``result``.

        ``more`` means that further writes follow at once.
        The write holds no local range lock or write gate while it is in flight, because the peer's mirrored writes
        could deadlock on them.
        """
        length = len(data)
        self._last_id = write_id = (self._last_id + 1) % _WRITE_ID_MODULUS
        self._in_flight[write_id] = write = _PendingWrite(offset_bytes, data, result, self._replica)
        self._bytes_in_flight += length
        self._unsent.append(write_id)
        self._unsent_bytes += length
        # Send at once if the peer would otherwise be idle, or if the batch is full.
        if (
            (len(self._in_flight) == 1 and not more)
            or len(self._unsent) >= MAX_BATCH_WRITES
            or self._unsent_bytes >= MAX_BATCH_BYTES
        ):
            self._send()
        elif len(self._unsent) == 1:
            self._replica.link.call_soon(self._send)
        return write.completion

    def _send(self) -> None:
        if not self._unsent or self._frames_in_flight >= _MAX_FRAMES_IN_FLIGHT:
            return
        write_ids, self._unsent, self._unsent_bytes = self._unsent, [], 0
        self._frames_in_flight += 1
        replica, in_flight = self._replica, self._in_flight
        writes = [
            ForwardedWrite(write_id, in_flight[write_id].offset_bytes, in_flight[write_id].data)
            for write_id in write_ids
        ]
        oldest = in_flight[write_ids[0]]
        payload = encode_forwarded_writes(writes, oldest.reservation_seq)
        frame = replica.make_frame(FrameType.FORWARD_WRITES, oldest.heartbeat_seq, len(writes), payload=payload)
        frame.epoch = oldest.epoch
        replica.link.send_request(frame, partial(self._on_reply, write_ids))

    def lookup_writes(self, frame: Frame) -> list[tuple[int, Buffer]]:
        """Return the offset and data of each host write whose ID the peer has sent back in a FORWARDED frame.

        The data was kept at this array, to be applied to the S-VOL now. Raises RemoteProtocolError for an unknown ID.
        """
        writes = [self._in_flight.get(write_id) for write_id in decode_numbers(frame)]
        known = [(write.offset_bytes, write.data) for write in writes if write is not None]
        if len(known) != frame.write_count or len(known) != len(writes):
            raise RemoteProtocolError("FORWARDED refers to unknown write IDs", 0)
        return known

    def complete_writes(self, frame: Frame) -> None:
        """Acknowledge the writes in a FORWARDED frame to their hosts, once both replicas have them."""
        for write_id in decode_numbers(frame):
            self._complete(write_id, None)

    def _on_reply(self, write_ids: list[int], reply: Frame | LinkDown) -> None:
        """Handle the peer's final reply to a batch of forwarded writes, or a link loss.

        Writes that are still pending are completed with their result. They have either failed, or were executed on the
        peer's general path, which sends no FORWARDED frame.
        """
        codes = reply.payload if isinstance(reply, Frame) else b""
        if isinstance(reply, Frame) and reply.flags == Answer.REFUSED:
            self._backoff_writes = _BACKOFF_WRITES
        for at, write_id in enumerate(write_ids):
            if write_id in self._in_flight:
                self._complete(write_id, _decode_error(reply, codes[at] if at < len(codes) else _DONE))
        self._frames_in_flight -= 1
        if self._frames_in_flight == _MAX_FRAMES_IN_FLIGHT - 1:
            self._send()

    def _complete(self, write_id: int, error: Exception | None) -> None:
        write = self._in_flight.pop(write_id, None)
        if write is not None:
            self._bytes_in_flight -= len(write.data)
            write.completion.complete(write.result if error is None else error)


def _decode_error(reply: Frame | LinkDown, code: int) -> Exception | None:
    if isinstance(reply, LinkDown):
        return InTransition("the link failed during a forwarded write; the host must retry")
    if reply.flags != _DONE:
        return NotStarted("the peer rejected a batch of forwarded writes")
    if code == _DONE:
        return None
    if code == Answer.SPACE_EXHAUSTED:
        return SpaceExhausted("the peer has no space for a forwarded write")
    if code == Answer.MEDIUM_FAILURE:
        return MediumFailure("a forwarded write failed on the peer's disk")
    return InTransition("the peer aborted a forwarded write; the host must retry")
