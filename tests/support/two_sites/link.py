"""An in-memory replication link that a test can cut at a chosen frame."""

import asyncio
import itertools
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, Protocol

from storage_model.protocol.hello_frames import VERSIONS, AdvertisedPair
from storage_model.protocol.link_frames import Frame, FrameStream, FrameType
from target.replication.link.interface import LinkDown
from target.replication.link.scheduler import LinkScheduler
from target.runtime.eager import EagerFuture

type Condition = Callable[[Frame], bool]


class LinkListener(Protocol):
    """The array at one end of the wire."""

    def advertised_pairs(self) -> Mapping[str, AdvertisedPair]: ...
    def on_link_up(self, advertised: Mapping[str, AdvertisedPair]) -> None: ...
    def on_link_down(self) -> asyncio.Future[Any]: ...
    async def receive(self, frame: Frame) -> None: ...


class Wire:
    """The connection between two link ends. It delivers frames in order.

    An exception in a frame handler is added to ``errors``, and cuts the link.
    """

    def __init__(self) -> None:
        self.ends: dict[str, LinkEnd] = {}
        """The link end of each array's current process, by array name."""
        self.up = False
        self.connection = 0
        self.delivered: list[Frame] = []
        self.errors: list[BaseException] = []
        self._losses: dict[asyncio.Future[Any], str] = {}
        self._handlers: dict[asyncio.Future[Any], str] = {}
        self._cut_at: tuple[Condition, bool] | None = None
        self._delayed: dict[str, tuple[Callable[[], bool], list[tuple[int, bytes]]]] = {}

    async def connect(self) -> None:
        self._cut_at = None
        await asyncio.sleep(0)  # let a pending cut_at() take effect first
        if self.up:
            return
        await asyncio.gather(*self._losses, return_exceptions=True)
        self._losses.clear()
        self.up = True
        self.connection += 1
        a, b = (end.listener for end in self.ends.values())
        a.on_link_up(b.advertised_pairs())
        b.on_link_up(a.advertised_pairs())

    def cut(self) -> None:
        if not self.up:
            return
        self.up = False
        for name, end in self.ends.items():
            end.fail_requests()
            self._losses[end.listener.on_link_down()] = name

    async def close(self) -> None:
        """Cut the link, and wait until both arrays have handled the loss."""
        self.cut()
        await asyncio.gather(*self._losses, return_exceptions=True)

    def cut_at(self, condition: Condition, *, delivered: bool) -> None:
        """Cut the link at the next matching frame: just after its delivery if ``delivered``, otherwise before."""
        self._cut_at = condition, delivered

    @contextmanager
    def delay_frames_from(self, sender: str, once: Callable[[], bool] = lambda: True) -> Iterator[None]:
        """Delay the frames of array ``sender`` until the block exits, from the first sent while ``once()`` is true."""
        self._delayed[sender] = once, []
        yield
        for connection, data in self._delayed.pop(sender)[1]:
            asyncio.get_running_loop().call_soon(self._deliver, connection, sender, data)

    def send(self, sender: str, frame: Frame) -> None:
        data = b"".join(bytes(part) for part in frame.encode())
        once, delayed = self._delayed.get(sender, (lambda: False, []))
        if delayed or once():
            delayed.append((self.connection, data))
        else:
            asyncio.get_running_loop().call_soon(self._deliver, self.connection, sender, data)

    def _deliver(self, connection: int, sender: str, data: bytes) -> None:
        if not self.up or connection != self.connection:
            return
        (frame,) = FrameStream().receive_data(data)
        condition, is_delivered = self._cut_at or (None, True)
        is_last = condition is not None and condition(frame)
        if is_last and not is_delivered:
            self._cut_as_planned()
            return
        self.delivered.append(replace(frame))
        (receiver,) = self.ends.keys() - {sender}
        end = self.ends[receiver]
        if frame.type is FrameType.ANSWER:
            end.on_answer(frame)
        else:
            frame.request = end.renumber(frame.request)
            task = asyncio.create_task(self._handle(end.listener, frame))
            self._handlers[task] = receiver
            task.add_done_callback(self._handlers.pop)
        if is_last:
            asyncio.get_running_loop().call_soon(self._cut_as_planned)

    def _cut_as_planned(self) -> None:
        self._cut_at = None
        self.cut()

    async def _handle(self, receiver: LinkListener, frame: Frame) -> None:
        try:
            await receiver.receive(frame)
        except Exception as error:
            self.errors.append(error)
            self.cut()

    async def cancel_handlers(self, name: str) -> None:
        """Cancel the frame handlers and link loss handlers of array ``name``."""
        tasks = [task for task, receiver in (self._handlers | self._losses).items() if receiver == name]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


class LinkEnd:
    """The ``ReplicationLink`` of one process of array ``name``. It replaces that array's previous end of ``wire``."""

    version = VERSIONS[-1]

    def __init__(self, wire: Wire, name: str, listener: LinkListener) -> None:
        self._wire = wire
        self._name = name
        self.listener = listener
        self.scheduler = LinkScheduler()
        self._sent: dict[int, Callable[[Frame | LinkDown], None]] = {}
        self._received: dict[int, tuple[int, int]] = {}
        self._sent_numbers = itertools.count(1)
        self._received_numbers = itertools.count(1)
        wire.ends[name] = self

    @property
    def is_up(self) -> bool:
        return self._wire.up

    def request(self, frame: Frame) -> asyncio.Future[Frame]:
        future: EagerFuture[Frame] = EagerFuture()
        self.send_request(frame, future.complete)
        return future

    def send_request(self, frame: Frame, on_reply: Callable[[Frame | LinkDown], None]) -> None:
        frame.request = next(self._sent_numbers)
        self._sent[frame.request] = on_reply
        if self.is_up:
            self._wire.send(self._name, frame)
        else:
            self.fail_requests()

    def call_soon(self, call: Callable[[], None]) -> None:
        asyncio.get_running_loop().call_soon(call)

    def on_answer_ready(self, request: int) -> None:
        pass

    def send(self, frame: Frame) -> None:
        if frame.type is FrameType.ANSWER:
            connection, frame.request = self._received.pop(frame.request)
            if connection != self._wire.connection:
                return
        if self.is_up:
            self._wire.send(self._name, frame)

    def renumber(self, request: int) -> int:
        """Return a local number for a received request, so that its reply is dropped after a reconnection."""
        number = next(self._received_numbers)
        self._received[number] = self._wire.connection, request
        return number

    def on_answer(self, frame: Frame) -> None:
        if on_reply := self._sent.pop(frame.request, None):
            on_reply(frame)

    def fail_requests(self) -> None:
        sent = self._sent
        self._sent = {}
        for on_reply in sent.values():
            self.call_soon(partial(on_reply, LinkDown("the wire is cut")))


def is_type(kind: FrameType) -> Condition:
    return lambda frame: frame.type is kind


def answers_proposal(wire: Wire) -> Condition:
    """Return a condition that matches the ANSWER to the latest PROPOSE."""

    def condition(frame: Frame) -> bool:
        proposals = [each.request for each in wire.delivered if each.type is FrameType.PROPOSE]
        return frame.type is FrameType.ANSWER and frame.request in proposals[-1:] and bool(frame.payload)

    return condition


def when_exhausted(frames: Iterator[int]) -> Condition:
    """Return a condition that consumes one item of ``frames`` per frame, and matches once it is exhausted."""
    return lambda frame: next(frames, None) is None
