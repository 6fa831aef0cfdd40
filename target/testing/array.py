"""An array in a thread of the test process. [IO]"""

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from functools import partial

from initiator_shim.pyscsi_device import PyscsiDevice
from storage_model.errors import UserError
from storage_model.fault import Access, Fault, FaultKind, parse_fault
from storage_model.process.loop_thread import LoopThread
from target.__main__ import load_configuration
from target.array import Array
from target.configuration.config import ArrayConfig

DEFAULT_VOLUMES = ("64MiB",)


class IscsiArray:
    """An array that runs in a background thread of this process until :meth:`close` is called.

    All methods are synchronous: a change is in effect when the call returns.

    The fault injection methods add to the faults that are already active, and share these arguments:

    - ``on``: restrict the fault to ``"read"``, ``"write"`` or ``"flush"``. None matches reads and writes.
    - ``times``: the number of commands to affect. None means all commands until :meth:`heal` is called.
    - ``lun``: the LUN of the volume, 0 by default.

    They raise UserError if an argument is invalid.
    """

    def __init__(self, config: ArrayConfig) -> None:
        self._exit_stack = ExitStack()
        self.thread = LoopThread("iSCSI array")
        """The thread that runs the array's event loop."""
        self._exit_stack.callback(self.thread.stop)
        try:
            self.array = self.thread.run(_start_array(config))
            """The underlying ``Array``. It is not thread-safe; use it only from :attr:`thread`."""
        except BaseException:
            self._exit_stack.close()
            raise
        self._exit_stack.callback(lambda: self.thread.run(self.array.stop()))
        self.urls: tuple[str, ...] = tuple(self.array.urls)
        """The URL of each volume in LUN order, as ``iscsi://HOST:PORT/TARGET/LUN``; accepted by libiscsi and QEMU."""

    def close(self) -> None:
        """Close the devices opened through this object, then stop the array. May be called more than once."""
        self._exit_stack.close()

    @property
    def url(self) -> str:
        """The ``iscsi://`` URL of the first volume."""
        return self.urls[0]

    def device(self, lun: int = 0, host: str = "host-a") -> PyscsiDevice:
        """Log in to ``lun`` and return a pyscsi device, which is closed together with the array.

        The initiator name is ``iqn.2026-11.org.pairvol:HOST``. Use different values of ``host`` to act as different
        initiators, for example in reservation tests.
        """
        return self._exit_stack.enter_context(PyscsiDevice(self.urls[lun], f"iqn.2026-11.org.pairvol:{host}"))

    def fail(
        self,
        lba: int | None = None,
        blocks: int = 1,
        on: str | None = None,
        *,
        sense: tuple[int, int] | None = None,
        times: int | None = None,
        lun: int = 0,
    ) -> None:
        """Fail commands that access ``blocks`` logical blocks starting at ``lba`` with MEDIUM ERROR.

        If ``lba`` is None, all blocks fail. The sense data reports the first affected LBA. ``sense`` replaces the error
        with ``(sense key, ASC << 8 | ASCQ)``, for example ``(0x4, 0x4400)`` for HARDWARE ERROR, internal target
        failure. ``lba`` cannot be combined with ``on="flush"``.
        """
        self._add_fault(lun, Fault(FaultKind.FAIL, _parse_access(on), lba, blocks, times, sense=sense))

    def full(self, *, times: int | None = None, lun: int = 0) -> None:
        """Fail writes as if the backing store were full: DATA PROTECT, space allocation failed (7/27/07)."""
        self._add_fault(lun, Fault(FaultKind.FULL, times=times))

    def busy(self, times: int | None = None, on: str | None = None, *, lun: int = 0) -> None:
        """Complete reads and writes with BUSY status, without executing them."""
        self._add_fault(lun, Fault(FaultKind.BUSY, _parse_access(on), times=times))

    def delay(self, seconds: float, on: str | None = None, *, times: int | None = None, lun: int = 0) -> None:
        """Delay the start of each read and write by ``seconds`` (at most 3600). A delayed command can be aborted."""
        self._add_fault(lun, Fault(FaultKind.DELAY, _parse_access(on), times=times, seconds=seconds))

    def fault(self, spec: str, *, lun: int = 0) -> None:
        """Add a fault given in the syntax of a fault file, such as ``fail,on=read,lba=100``."""
        self._add_fault(lun, parse_fault(spec, "fault"))

    def heal(self) -> None:
        """Remove all injected faults from all volumes."""
        for lun in range(len(self.urls)):
            self.thread.call(partial(self._set_faults, lun, ()))

    def drop_sessions(self) -> None:
        """Close all iSCSI connections without a logout. Initiators may log in again immediately."""
        portal = self.array.portal
        assert portal is not None, "the array has started"
        self.thread.call(lambda: portal.drop_all("injected fault (drop_sessions)"))

    def _add_fault(self, lun: int, fault: Fault) -> None:
        if lun >= len(self.urls):
            raise UserError(f"no LUN {lun}: the array has LUNs 0 to {len(self.urls) - 1}")
        self.thread.call(lambda: self._set_faults(lun, (*self._get_faults(lun), fault)))

    def _get_faults(self, lun: int) -> Iterable[Fault]:
        faults = self.array.units[lun].faults
        return () if faults is None else faults.active

    def _set_faults(self, lun: int, faults: Iterable[Fault]) -> None:
        self.array.units[lun].set_faults(faults, asyncio.get_running_loop().call_later)


def _parse_access(on: str | None) -> Access | None:
    if on not in (None, *(access.value for access in Access)):
        raise UserError(f"on={on!r} must be read, write or flush")
    return None if on is None else Access(on)


async def _start_array(config: ArrayConfig) -> Array:
    array = Array(config)
    await array.start()
    return array


def start_array(volumes: Sequence[str] = DEFAULT_VOLUMES, access: Sequence[str] = ()) -> IscsiArray:
    """Start an array on a free port of 127.0.0.1. The caller must close the returned array.

    Each element of ``volumes`` is a ``--volume`` value, such as ``"1GiB,block=4096"``; LUNs are numbered from 0. Each
    element of ``access`` is an ``--access`` value, such as ``"read-only"``. ``pairvol-array --help`` lists the syntax.
    Raises UserError if a value is invalid or a volume cannot be opened.
    """
    arguments = ["--portal", "127.0.0.1:0"]
    arguments += [argument for volume in volumes for argument in ("--volume", volume)]
    arguments += [argument for rule in access for argument in ("--access", rule)]
    return IscsiArray(load_configuration(arguments)[0])
