"""Digest of all state that determines a machine's behaviour: its objects and its suspended coroutines.

Two machines of one kind with equal digests behave identically. Objects are numbered in traversal order, so addresses do
not matter. A coroutine is described by its instruction pointer, locals and value stack (which holds the position of a
``for`` loop), and a future by its result and callbacks. Task names, loggers and the attributes in
``_IGNORED_ATTRIBUTES`` are omitted because they do not affect behaviour.
"""

import asyncio
import ctypes
import gc
import hashlib
import itertools
import sys
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import is_dataclass
from enum import Enum
from functools import partial
from types import (
    BuiltinMethodType,
    CellType,
    CodeType,
    CoroutineType,
    FrameType,
    FunctionType,
    GeneratorType,
    MethodType,
    ModuleType,
)
from typing import Any, cast

_OPAQUE = frozenset(
    "SteppedLoop Logger LogicalUnit DeviceServer ArrayMachine ActiveActiveArray MarkedArray HostMachine Context "
    "FailoverArray "
    "ArmingArray OperatedArray ReconfiguredArray TimerHandle ArrayActivity UnitActivity HostLoad Pacer PacedJob "
    "HostResults NexusTable NexusLifecycle StaleHosts TaskManagement Transports OperationCounters".split()
)
"""Names of types that are not traversed. Their mutable state is listed explicitly among the roots."""
_IGNORED_ATTRIBUTES = {
    "SecondaryVolume": frozenset({"_pending_writes"}),  # keyed by address; the handlers have the same frames
    "BackgroundTasks": frozenset({"_tasks"}),  # only keeps tasks alive; they are traversed elsewhere
    # The bitmap is saved immediately, no block is unreadable, and no period ends or checkpoint becomes due.
    "DirtyRegions": frozenset(
        "_last_ticket _saved_ticket _unsaved_pages _was_rewritten _was_written _writes _flushing_writes".split()
    ),
    "ActiveExtents": frozenset({"recent", "_changed", "_missed_zones", "_missed_extents"}),
    "_CheckedPortal": frozenset(
        "receive_buffer _tasks _limits _unauthenticated_log _session_log _conflict_log _last_refusals".split()
    ),
    "PairIdentity": frozenset({"sites"}),  # only for messages
    "CopyControl": frozenset({"progress"}),  # only for status and log
    "ArbiterSelection": frozenset({"_failed_polls"}),  # without a clock, one failed poll equals many
    "Tiebreak": frozenset({"_result_text"}),  # for status
    "CopyTask": frozenset({"progress"}),
}
_DEAD_LOCALS = {"_wait": frozenset({"f"})}
"""Dead locals, by coroutine name. ``asyncio.wait`` leaves an arbitrary member of its task set in ``f``."""
_SLOTS: dict[type, tuple[str, ...]] = {}
_WALKS: dict[type, str] = {}
"""Cache of the name of the traversal method for each type."""
_ATOMS = frozenset({int, float, str, bytes, bool, type(None)})
_PLAIN = frozenset({"_atom", "_enum", "_buffer", "_tuple", "_set", "_value"})
"""Traversal methods for objects whose identity does not matter."""
_VALUES: dict[Any, str] = {}
"""Shared cache of the descriptions of deeply immutable values, which are expensive to traverse."""
_VALUES_MAX = 100_000


class Fingerprint:
    """One traversal of an object graph. ``special`` maps a type name to a function that describes its instances."""

    def __init__(self, special: dict[str, Callable[[Any], Any]] | None = None) -> None:
        self._special = special or {}
        self._numbers: dict[int, int] = {}
        self._kept: list[Any] = []  # keeps temporary objects alive, so that their ids are not reused
        self._parts: list[str] = []

    def digest(self, roots: Iterable[Any]) -> bytes:
        for root in roots:
            self._walk(root)
        return hashlib.blake2b("\0".join(self._parts).encode(errors="surrogatepass"), digest_size=16).digest()

    def _walk(self, thing: Any) -> None:
        kind = type(thing)
        if kind in _ATOMS:
            self._parts.append(repr(thing))
            return
        walk = _WALKS.get(kind)
        if walk is None:
            walk = _WALKS[kind] = _walk_of(kind)
        if walk in _PLAIN:
            getattr(self, walk)(thing)
        else:
            self._object(thing, walk)

    def _atom(self, thing: Any) -> None:
        self._parts.append(repr(thing))

    def _enum(self, thing: Enum) -> None:
        self._parts.append(f"{type(thing).__name__}.{thing._name_}")

    def _buffer(self, thing: bytes) -> None:
        self._parts.append(repr(bytes(thing)))

    def _tuple(self, thing: tuple[Any, ...]) -> None:
        self._sequence("(", thing)

    def _sequence(self, mark: str, things: Iterable[Any]) -> None:
        self._parts.append(mark)
        for thing in things:
            self._walk(thing)
        self._parts.append(")")

    def _set(self, things: set[Any] | frozenset[Any]) -> None:
        """Describe a set by its size and sorted members. Members without a value are traversed through their owners."""
        named = sorted(repr(thing) for thing in things if not _is_anonymous(thing))
        self._parts.append(f"{{{len(things)} {named}}}")

    def _value(self, thing: Any) -> None:
        """Describe a frozen dataclass by value, because sharing of equal instances is an accident of history."""
        try:
            known = _VALUES.get(thing)
        except TypeError:  # it contains a mutable object
            known = ""
        if known:
            self._parts.append(known)
            return
        first = len(self._parts)
        objects = len(self._kept)
        self._parts.append(type(thing).__name__)
        self._attributes(thing)
        described = self._parts[first:]
        if known is None and len(self._kept) == objects and not any(part.startswith("#") for part in described):
            if len(_VALUES) >= _VALUES_MAX:
                _VALUES.clear()
            _VALUES[thing] = "\0".join(described)

    def _object(self, thing: Any, walk: str) -> None:
        """Describe an object with identity: in full on the first visit, and by its number afterwards."""
        number = self._numbers.get(id(thing))
        if number is not None:
            self._parts.append(f"#{number}")
            return
        self._numbers[id(thing)] = len(self._numbers)
        self._kept.append(thing)
        name = type(thing).__name__
        self._parts.append(name)
        special = self._special.get(name)
        if special is not None:
            self._walk(special(thing))
        else:
            getattr(self, walk)(thing)

    def _opaque(self, thing: Any) -> None:
        self._parts.append(getattr(thing, "__qualname__", ""))

    def _dict(self, thing: dict[Any, Any]) -> None:
        self._sequence("{", (part for item in thing.items() for part in item))

    def _list(self, thing: list[Any] | deque[Any]) -> None:
        self._sequence("[", thing)

    def _exception(self, thing: BaseException) -> None:
        self._sequence("!", (*thing.args, getattr(thing, "refusal", None)))

    def _iterator(self, thing: Any) -> None:
        self._sequence("i", thing.__reduce__()[1:])

    def _future(self, future: asyncio.Future[Any]) -> None:
        pending = not future.done()
        self._parts.append(str(pending) + str(future.cancelled()))
        if isinstance(future, asyncio.Task):
            self._parts.append(f"{future.cancelling()} {future._must_cancel}")  # type: ignore[attr-defined]
            if pending:
                self._walk(future.get_coro())
                self._walk(future._fut_waiter)  # type: ignore[attr-defined]
        if pending:
            self._sequence("<", (callback for callback, _ in future._callbacks or ()))
            self._walk(getattr(future, "resume", None))  # a coroutine without a task
        elif not future.cancelled():
            self._walk(future._exception or future._result)  # type: ignore[attr-defined]

    def _suspended(self, coroutine: Any) -> None:
        frame = getattr(coroutine, "cr_frame", None) or getattr(coroutine, "gi_frame", None)
        if frame is None:
            return
        self._parts.append(
            f"{frame.f_code.co_qualname if hasattr(frame.f_code, 'co_qualname') else ''} {frame.f_lasti}"
        )
        local = frame.f_locals
        past = [local[name] for name in _DEAD_LOCALS.get(frame.f_code.co_name, ()) if name in local]
        for name in sorted(local):
            if not any(local[name] is thing for thing in past):
                self._parts.append(name)
                self._walk(local[name])
        self._parts.append("stack")
        stack = gc.get_referents(coroutine)
        if stack and stack[-1] is None:
            stack.pop()  # the last referent is the current exception; if there is none, it may be None or absent
        for thing in past:
            stack.remove(thing)  # the referents include the locals
        for hidden in stack:
            if not isinstance(hidden, (FrameType, CodeType, FunctionType)) and hidden is not local:
                self._walk(hidden)
        if sys.version_info >= (3, 15):
            self._parts.append(str(_loop_indexes(coroutine, stack)))
        self._walk(getattr(coroutine, "cr_await", None) or getattr(coroutine, "gi_yieldfrom", None))

    def _callable(self, thing: Any) -> None:
        self._parts.append(thing.__qualname__)
        owner = getattr(thing, "__self__", None)
        if owner is not None:
            self._walk(owner)
        for cell in getattr(thing, "__closure__", None) or ():
            self._walk(cell)

    def _partial(self, thing: partial[Any]) -> None:
        """Describe a partial without its ``__dict__``. Reading that would keep CPython from flattening nested ones."""
        self._sequence("(", (thing.func, thing.args, thing.keywords))

    def _cell(self, thing: CellType) -> None:
        try:
            self._walk(thing.cell_contents)
        except ValueError:
            self._parts.append("empty cell")

    def _attributes(self, thing: Any) -> None:
        kind = type(thing)
        neutral = _IGNORED_ATTRIBUTES.get(kind.__name__, ())
        slots = _SLOTS.get(kind)
        if slots is None:
            slots = _SLOTS[kind] = _slots_of(kind)
        found = [(slot, getattr(thing, slot)) for slot in slots if hasattr(thing, slot)]
        found += sorted(getattr(thing, "__dict__", {}).items())
        if not found:
            for part in gc.get_referents(thing):  # built-in awaitables: traverse the awaited object
                if not isinstance(part, type):
                    self._walk(part)
        parts = self._parts
        walk = self._walk
        for attribute, value in found:
            if attribute not in neutral:
                parts.append(attribute)
                if type(value) in _ATOMS:
                    parts.append(repr(value))
                else:
                    walk(value)


def _loop_indexes(coroutine: Any, referents: list[Any]) -> list[int]:
    """Return the positions of the ``for`` loops in a suspended coroutine that have no iterator object.

    For a built-in sequence, CPython 3.15 keeps the sequence and a tagged integer (low bits 11) in adjacent stack slots
    of the frame, which is embedded in the coroutine. No API shows that integer.
    """
    start, size, slot_bytes = id(coroutine), coroutine.__sizeof__(), ctypes.sizeof(ctypes.c_size_t)
    memory = (ctypes.c_size_t * (size // slot_bytes)).from_address(start)
    # The frame's stack pointer is its first pointer into the coroutine itself. The slots beyond it have stale values.
    top = next(slot for slot in memory if start < slot <= start + size)
    slots = memory[: (top - start) // slot_bytes]
    sequences = {id(thing) for thing in referents if isinstance(thing, list | tuple | str | bytes)}
    return [index >> 2 for slot, index in itertools.pairwise(slots) if slot & ~1 in sequences and index & 3 == 3]


def _is_anonymous(thing: Any) -> bool:
    return isinstance(thing, asyncio.Future) or cast(Any, type(thing)).__repr__ is object.__repr__


def _slots_of(kind: type) -> tuple[str, ...]:
    names = []
    for base in kind.__mro__:
        slots = base.__dict__.get("__slots__", ())
        names += [slots] if isinstance(slots, str) else list(slots)
    return tuple(sorted(name for name in names if name not in ("__weakref__", "__dict__")))


def _walk_of(kind: type) -> str:
    if kind.__name__ in _OPAQUE:
        return "_opaque"
    for kinds, walk in _WALKS_OF_KINDS:
        if issubclass(kind, kinds):
            return walk
    if is_dataclass(kind) and cast(Any, kind).__dataclass_params__.frozen:
        return "_value"
    return "_iterator" if kind.__name__.endswith("iterator") else "_attributes"


_WALKS_OF_KINDS: tuple[tuple[tuple[type, ...], str], ...] = (
    ((Enum,), "_enum"),
    ((int, float, str, bytes, type(None)), "_atom"),
    ((bytearray, memoryview), "_buffer"),
    ((tuple,), "_tuple"),
    ((set, frozenset), "_set"),
    ((type, ModuleType), "_opaque"),
    ((dict,), "_dict"),
    ((list, deque), "_list"),
    ((asyncio.Future,), "_future"),
    ((CoroutineType, GeneratorType), "_suspended"),
    ((FunctionType, MethodType, BuiltinMethodType), "_callable"),
    ((partial,), "_partial"),
    ((CellType,), "_cell"),
    ((BaseException,), "_exception"),
)
