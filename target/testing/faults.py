"""A test's handle on an injected fault, and the conversion of keyword arguments to the fault syntax. [IO]"""

import asyncio
import re
from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from functools import partial
from typing import Protocol, Self

from storage_model.errors import UserError
from storage_model.process.loop_thread import LoopThread
from target.emulator.faults.injector import FaultInjector, SetFault


class _Port(Protocol):
    number: int


type Option = str | float | Enum | Sequence[str | int] | _Port | None
"""The value of a fault option. None omits the option."""


class UnusedFaultWarning(UserWarning):
    """A fault never fired, so its test may have passed for the wrong reason."""


class InjectedFault:
    """A fault that a test has set. As a context manager, it removes the fault at the end of the block."""

    def __init__(
        self, thread: LoopThread, faults: FaultInjector, fault: SetFault, on_inspected: Callable[[SetFault], None]
    ) -> None:
        self._thread = thread
        self._faults = faults
        self._fault = fault
        self._on_inspected = on_inspected

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.remove()

    def __repr__(self) -> str:
        return f"<InjectedFault {self._fault.fault}: {self._fault.hits} hits>"

    @property
    def hits(self) -> int:
        """The number of requests that the fault has hit. Reading it suppresses the :class:`UnusedFaultWarning`."""
        self._on_inspected(self._fault)
        return self._fault.hits

    def wait(self, hits: int = 1, timeout: float = 10.0) -> None:
        """Wait until the fault has had ``hits`` hits in total. Raises TimeoutError after ``timeout`` seconds."""
        if not self._thread.run(self._wait(hits, timeout)):
            raise TimeoutError(f"fault {self._fault.fault} has had {self.hits} of the expected {hits} hits")

    async def _wait(self, hits: int, timeout: float) -> bool:
        try:
            return await asyncio.wait_for(self._fault.wait_for_hits(hits), timeout)
        except TimeoutError:
            return self._fault.hits >= hits

    def remove(self) -> None:
        """Remove the fault, and start the requests that it delays or holds. May be called repeatedly."""
        if self._fault in self._faults.faults:
            self._thread.call(partial(self._faults.remove, [self._fault]))

    release = remove


def format_fault(text: str, options: Mapping[str, Option]) -> str:
    """Append keyword arguments to a fault in text form. The parser validates the result."""
    settings = [f"{key}={_format_value(key, value)}" for key, value in options.items() if value is not None]
    return ",".join([text, *settings])


def _format_value(key: str, value: Option) -> str:
    """Return a Python value in the fault syntax of the option ``key``. Raises UserError for a range in ``lba``."""
    match key, value:
        case "page", int():
            return f"0x{value:02X}"
        case _, Enum():
            return value.name.replace("_", " ")
        case "on" | "status", int():
            return f"0x{value:02X}"
        case "on", [*names]:
            return "+".join(_format_value(key, name) for name in names)
        case "page", [*codes]:
            return "/".join(_format_value(key, code) for code in codes)
        case "sense", str():
            return re.sub(r",\s*", "/", value)  # as in "NOT READY, standby"; a comma would end the option
        case "sense", (int(sense_key), int(asc_ascq)) if asc_ascq > 0xFF or not asc_ascq:
            # ASC and ASCQ as one 16-bit number. A value from 01h to FFh could also be an ASC without its ASCQ.
            return f"{sense_key:X}/{asc_ascq >> 8:02X}/{asc_ascq & 0xFF:02X}"
        case "sense", [*numbers]:
            return "/".join(f"{each:02X}" if isinstance(each, int) else str(each) for each in numbers)
        case "lba", [*_]:
            raise UserError(f"lba={value} must be one number", fix="for a range, give lba=FIRST and blocks=COUNT")
    return str(value)
