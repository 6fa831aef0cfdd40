"""An array in a thread of the test process, with its ports and its faults. [IO]"""

import subprocess
import sys
import warnings
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Self

from initiator_shim.device import Device, Rewrite
from storage_model.errors import UserError, did_you_mean
from storage_model.nexus import is_full_name
from storage_model.options.address import split_address
from storage_model.process.loop_thread import LoopThread
from storage_model.requests import RequestKind
from storage_model.standards.scsi_target_port_groups import AccessState
from storage_model.volume import Buffer
from target.array.array import Array
from target.assembly.config_source import ConfigSource
from target.assembly.running_array import running_array
from target.emulator.checks.results import SessionRecord, Violation
from target.emulator.checks.rules import parse_rules
from target.emulator.control.lookup import find_unit
from target.emulator.control.testbed import Testbed
from target.emulator.faults.injector import SetFault
from target.emulator.faults.syntax import parse_fault
from target.iscsi.request_history import RequestRecord
from target.iscsi.trace_output import Trace
from target.testing.addresses import publishing
from target.testing.crash_states import Recording, WriteLog
from target.testing.faults import InjectedFault, Option, UnusedFaultWarning, format_fault

_HOST_PREFIX = "iqn.2026-11.org.pairvol:"
_DEFAULT_BLOCK_BYTES = 512


class IscsiArray:
    """An array that runs in a background thread of this process until :meth:`close` is called.

    All methods are synchronous: a change is in effect when the call returns. They raise UserError for an invalid
    argument. The methods that inject a fault add it to the existing ones, accept every option of the fault syntax as a
    keyword argument, and return an :class:`InjectedFault`.
    """

    def __init__(
        self,
        source: ConfigSource,
        *,
        record: bool = True,
        chap: Sequence[str] | None = None,
        trace: Trace | None = None,
    ) -> None:
        self._exit_stack = ExitStack()
        self.thread = LoopThread("iSCSI array")
        """The thread that runs the array's event loop."""
        self._exit_stack.callback(self.thread.stop)

        self._testbed = Testbed(records=record, trace=trace)
        self._source = source
        self._services = AsyncExitStack()
        self._chap = chap
        self._inspected: set[SetFault] = set()  # the faults whose hits the test has read
        self._is_closed = False

        try:
            self.thread.run(self._start())
        except BaseException:
            self._exit_stack.close()
            raise
        self._exit_stack.callback(lambda: self.thread.run(self._stop()))

        self.address = self.ports[0].address
        """The ``host:port`` of the first port."""
        for port in self.ports:
            self._exit_stack.enter_context(publishing(split_address(port.address), self))

    async def _start(self) -> None:
        assembly = running_array(self._source, self._source.prepare(), self._testbed, should_wait_for_ports=False)
        self._running = await self._services.enter_async_context(assembly)

    async def _stop(self) -> None:
        await self._services.aclose()

    @property
    def array(self) -> Array:
        """The underlying ``Array``. It is not thread-safe; use it only from :attr:`thread`."""
        return self._running.array

    def call_on_close(self, callback: Callable[[], object]) -> None:
        """Release a resource together with the array."""
        self._exit_stack.callback(callback)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the devices, stop the array, and warn about each fault that never fired. May be called repeatedly."""
        if self._is_closed:
            return

        unfired = self.thread.call(self._testbed.faults.list_unfired)
        unnoticed = [fault for fault in unfired if fault not in self._inspected]

        self.heal()  # a fault could block the logout of a device
        self._is_closed = True
        self._exit_stack.close()

        site = f"site {self.array.config.site_name}: " if self.array.peer is not None else ""
        for fault in unnoticed:
            warnings.warn(UnusedFaultWarning(site + fault.explain_no_hits()), stacklevel=2)

    @property
    def url(self) -> str:
        """The ``iscsi://`` URL of the first volume at the first port."""
        return self.urls[0]

    @property
    def urls(self) -> tuple[str, ...]:
        """The URL of each volume at the first port, as ``iscsi://HOST:PORT/TARGET/LUN`` for libiscsi and QEMU."""
        luns = sorted(volume.lun for volume in self._running.reloader.config.volumes) or [0]
        return tuple(f"iscsi://{self.address}/{self.iqn}/{lun}" for lun in luns)

    @property
    def state_dir(self) -> Path | None:
        """The directory for ``pairvol -a``, or None if the array keeps its state in memory."""
        return self.array.storage.state_dir

    def pairvol(self, *arguments: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run the ``pairvol`` command on this array, as in ``pairvol("health")``, and capture its output as text.

        With ``check``, an exit status other than 0 raises UserError with that output. Commands that change the
        configuration need a :attr:`state_dir`.
        """
        array = str(self.state_dir or f"iscsi://{self.address}/{self.iqn}")
        command = [sys.executable, "-P", "-m", "target", "-a", array, *arguments]

        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)  # noqa: S603 - the test's own arguments
        if check and done.returncode:
            raise UserError(f"exit status {done.returncode}: {(done.stdout + done.stderr).strip()}", fix="")
        return done

    @property
    def alua(self) -> str:
        """The ALUA state of the first port."""
        return self.ports[0].alua

    @alua.setter
    def alua(self, state: str | AccessState) -> None:
        self.ports[0].alua = state

    @property
    def iqn(self) -> str:
        """The iSCSI name of the target."""
        return self.array.config.iqn

    @property
    def ports(self) -> list[Port]:
        """The target ports, in order of their numbers."""
        return [self.port(number) for number in self.array.server.port_groups.numbers]

    def port(self, number: int | Port) -> Port:
        """Return a target port. The ports of :func:`start_array` are numbered from 1.

        Raises UserError if the array has no such port.
        """
        if isinstance(number, Port) and number._testbed is not self._testbed:
            raise UserError(f"{number} belongs to another array")
        return Port(self.thread, self._testbed, number.number if isinstance(number, Port) else number)

    def device(
        self,
        lun: int = 0,
        host: str = "host-a",
        *,
        port: int | Port | None = None,
        chap: Sequence[str] | None = None,
        digests: bool = False,
        clear_unit_attention: bool = True,
        retry_unit_attention: bool = False,
        timeout: float = 30.0,
        rewrite: Rewrite = lambda pdu: pdu,
    ) -> Device:
        """Log in with a new session, and return a device that is closed together with the array.

        ``host`` is an iSCSI name, or its end after ``iqn.2026-11.org.pairvol:``. ``port`` is the target port, by
        default the first. ``chap`` replaces the credentials that the array was started with. ``digests`` requires
        header and data digests. With ``clear_unit_attention=False``, the first command gets the power-on unit
        attention. With ``retry_unit_attention``, a command that gets a unit attention is repeated. ``timeout`` is in
        seconds, for the login and for each command. Raises SessionError.

        ``rewrite`` gets each outgoing PDU, and returns its replacement: a PDU, a list of PDUs, or the bytes to send.
        """
        target_port = self.ports[0] if port is None else self.port(port)

        # The array drops the unit attentions itself. TEST UNIT READY would hit faults, and appear in the history.
        device = Device(
            f"iscsi://{target_port.address}/{self.iqn}/{lun}",
            expand_host_name(host),
            chap=self._chap if chap is None else chap,
            timeout=timeout,
            digests=digests,
            clear_unit_attention=clear_unit_attention and self._clear_unit_attentions,
            retry_unit_attention=retry_unit_attention,
            rewrite=rewrite,
            block_size=partial(self._get_block_size, lun),
        )
        return self._exit_stack.enter_context(device)

    def _get_block_size(self, lun: int) -> int:
        """Return the block size at ``lun``, for which a device would otherwise send READ CAPACITY."""
        volumes = self._running.reloader.config.volumes
        return next((each.block_length for each in volumes if each.lun == lun), _DEFAULT_BLOCK_BYTES)

    def _clear_unit_attentions(self, device: Device) -> None:
        self.thread.call(partial(self._testbed.portal.clear_unit_attentions, device.initiator_name, device.isid))

    def fault(self, text: str, **options: Option) -> InjectedFault:
        """Inject a fault given as text, such as ``"lose-reply,on=write"``, with further ``options``."""
        if isinstance(port := options.get("port"), Port):
            options["port"] = self.port(port).number
        fault = parse_fault(format_fault(text, options), "fault")
        (added,) = self.thread.call(partial(self._testbed.faults.add, [fault]))
        return InjectedFault(self.thread, self._testbed.faults, added, self._inspected.add)

    def fail(
        self, lba: int | None = None, blocks: int | None = None, on: Option = None, **options: Option
    ) -> InjectedFault:
        """Fail requests with ``sense`` or ``status``. By default, reads and writes fail with MEDIUM ERROR.

        ``lba`` and ``blocks`` select a range of logical blocks.
        """
        return self.fault("fail", on=on, lba=lba, blocks=None if blocks == 1 else blocks, **options)

    def full(self, **options: Option) -> InjectedFault:
        """Fail writes as if the backing store were full: DATA PROTECT, space allocation failed (7/27/07)."""
        return self.fault("full", **options)

    def busy(self, times: int | None = None, on: Option = None, **options: Option) -> InjectedFault:
        """End commands with BUSY status, without executing them."""
        return self.fault("busy", on=on, times=times, **options)

    def delay(self, seconds: float, on: Option = None, **options: Option) -> InjectedFault:
        """Delay the start of requests by ``seconds`` (at most 3600). A delayed command can be aborted."""
        return self.fault(f"delay={seconds}", on=on, **options)

    def hold(self, on: Option = None, **options: Option) -> InjectedFault:
        """Hold requests until the ``with`` block ends or the fault is removed. A held command can be aborted."""
        return self.fault("hang", on=on, **options)

    def reply(self, on: Option, *, data: bytes = b"", page: Option = None, **options: Option) -> InjectedFault:
        """Answer commands with GOOD status and ``data``, cut to the allocation length, instead of executing them.

        ``data`` is the whole response with its header, at most 64 KiB. ``page`` is a VPD, mode or log page code, or
        ``(page, subpage)``. ``on`` can be an operation code that the array does not implement.
        """
        return self.fault(f"reply={_check_bytes(data).hex()}", on=on, page=page, **options)

    def heal(self) -> None:
        """Remove all faults, and start the requests that they delay or hold."""
        faults = self._testbed.faults
        self.thread.call(lambda: faults.remove(faults.faults))

    @property
    def requests(self) -> tuple[RequestRecord, ...]:
        """The SCSI commands, logins, NOPs, Text Requests, task management and logouts; the last 100,000.

        Raises UserError with ``record=False``.
        """
        return self.thread.call(lambda: tuple(self._testbed.history.records))

    @property
    def commands(self) -> tuple[RequestRecord, ...]:
        """The SCSI commands among :attr:`requests`. Raises UserError with ``record=False``."""
        return tuple(each for each in self.requests if each.kind is RequestKind.COMMAND)

    def clear_commands(self) -> None:
        """Empty :attr:`commands` and :attr:`requests`. Raises UserError with ``record=False``."""
        self.thread.call(self._testbed.history.records.clear)

    @property
    def violations(self) -> list[Violation]:
        """The rules that initiators have broken, of both levels, oldest first. Repeats are counted, not listed.

        Raises UserError with ``record=False``.
        """
        return self.thread.call(self._testbed.check_results.list_violations)

    def tolerate(self, *rules: str) -> None:
        """Omit past and future violations of the named rules, such as ``"unused-field"``, from :attr:`violations`.

        Raises UserError for an unknown rule, or with ``record=False``.
        """
        self.thread.call(partial(self._testbed.check_results.tolerated.update, parse_rules(rules)))

    @property
    def sessions(self) -> list[SessionRecord]:
        """The last 1,000 sessions in order of login, including discovery sessions and those that have ended.

        Raises UserError with ``record=False``.
        """
        return self.thread.call(lambda: list(self._testbed.check_results.sessions))

    def unit_attention(self, code: str, *, lun: int | None = None, host: str | None = None) -> None:
        """Queue a unit attention for the sessions that are logged in, by default for all.

        ``code`` is a name such as ``"capacity data has changed"``, or a number such as ``"2A/09"``.
        Raises UserError if no such session exists.
        """
        self.thread.call(partial(self._testbed.portal.establish_unit_attention, str(code), lun, host))

    def resize(self, size: str | int, *, lun: int = 0) -> None:
        """Grow a volume to ``size``, such as ``"128M"``. Sessions get the unit attention 6/2A/09.

        A plain number is in bytes. Raises UserError unless the volume is unpaired, and ``size`` is larger and a
        multiple of its block length.
        """
        self.thread.run(self._testbed.volumes.resize(lun, str(size)))

    def volume(self, lun: int = 0) -> VolumeData:
        """Return direct access to the data of the volume at ``lun``. Raises UserError if there is none."""
        wwid = self.thread.call(lambda: find_unit(self._testbed.array, lun).identity.linux_wwid)
        return VolumeData(self, lun, wwid)

    def add_volume(self, volume: str, *, lun: int | None = None) -> VolumeData:
        """Add a volume such as ``"1G,block=4096"`` at ``lun``, by default the lowest free one.

        Sessions get the unit attention 6/3F/0E. A host that has used an earlier volume at that LUN can use this one.
        Raises UserError if the LUN is in use.
        """
        text = str(volume) if lun is None else f"{volume},lun={lun}"
        return self.volume(self.thread.run(self._testbed.volumes.add_volume(text)))

    def remove_volume(self, lun: int) -> None:
        """Remove the volume at ``lun``, even if hosts use it. Sessions get the unit attention 6/3F/0E at other LUNs.

        Raises UserError if the volume is replicated, or is from ``pairvol volume add``.
        """
        self.thread.run(self._testbed.volumes.remove_volume(lun))

    def ping(self, timeout: float = 5.0, *, host: str | None = None) -> bool:
        """Send a NOP-In to each session, or to those of ``host``. Return True if all have replied.

        A session that does not reply within ``timeout`` seconds is closed. Raises UserError if no such session exists.
        """
        return self.thread.run(self._testbed.portal.ping(timeout, host))

    def drop_sessions(self) -> None:
        """Reset all iSCSI connections. Initiators may log in again immediately."""
        self.thread.run(self._testbed.portal.drop_sessions())

    def power_cut(self, seed: int | None = None) -> None:
        """Cut the power until :meth:`restart`. The sessions, reservations and unflushed writes are lost.

        With a ``seed``, a repeatable random half of the unflushed writes survives. Raises UserError with
        ``record=False``, or if a volume is replicated.
        """
        self.thread.run(self._testbed.power_off(seed))

    def restart(self) -> None:
        """End a power cut, or restart cleanly without losing writes. The URLs, faults and history stay the same.

        Raises UserError if a volume is replicated.
        """
        self.thread.run(self._testbed.restart())

    def record_writes(self) -> AbstractContextManager[WriteLog]:
        """Record the changes to all volumes during a ``with`` block, for :meth:`WriteLog.crash_states`.

        The present data counts as durable. Raises UserError for a replicated volume, and VolumeError if a store fails.
        """
        return Recording(self.thread, self._testbed)

    def snapshot(self) -> Snapshot:
        """Take a snapshot of all volumes at one instant. It has every completed write, whether flushed or not.

        Raises UserError if a volume is replicated or has too many snapshots, and VolumeError if a store fails.
        """
        return Snapshot(self, self.thread.run(self._testbed.take_snapshot()))

    def restore(self, snapshot: Snapshot) -> None:
        """Like :meth:`restart`, but the volumes return with the data of ``snapshot``. All snapshots remain.

        Raises UserError if the snapshot is deleted, invalid or of another array, and VolumeError if a store fails.
        """
        if not isinstance(snapshot, Snapshot) or snapshot.array is not self:
            raise UserError(f"cannot restore {snapshot!r}", fix="give the result of snapshot() of the same array")
        self.thread.run(self._testbed.restore_snapshot(snapshot.number))


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The data of all volumes of ``array`` at one instant."""

    array: IscsiArray
    number: int

    def delete(self) -> None:
        """Free the snapshot. An array can have 64 at a time. Raises VolumeError if a store fails."""
        self.array.thread.run(self.array._testbed.delete_snapshot(self.number))


@dataclass(frozen=True, slots=True)
class VolumeData:
    """The data of one volume, without an initiator. Faults, fences, reservations and the history do not apply.

    A call transfers at most 64 MiB. It raises UserError for an invalid range or if the LUN now has another WWID, and
    VolumeError if the store fails.
    """

    array: IscsiArray
    lun: int
    wwid: str
    """The WWID, as ``multipath -ll`` shows it. It stays the same after the volume has been removed."""

    @property
    def url(self) -> str:
        """The URL of the volume at the first port."""
        return f"iscsi://{self.array.address}/{self.array.iqn}/{self.lun}"

    def read(self, lba: int = 0, blocks: int = 1) -> bytes:
        """Return logical blocks with every completed write, flushed or not. At a site, they are from its replica."""
        self._check_wwid()
        return self.array.thread.run(self.array._testbed.volumes.read_blocks(self.lun, lba, blocks))

    def write(self, lba: int, data: Buffer) -> None:
        """Write whole logical blocks, which survive a power cut. A replicated volume gets them at both sites."""
        self._check_wwid()
        self.array.thread.run(self.array._testbed.volumes.write_blocks(self.lun, lba, _check_bytes(data)))

    def _check_wwid(self) -> None:
        current = self.array.volume(self.lun).wwid
        if current != self.wwid:
            raise UserError(
                f"LUN {self.lun} now has the WWID {current}, not {self.wwid}",
                fix=f"call volume({self.lun}) to access the new volume",
            )


class Port:
    """A target port: one portal group with one address, which is also one ALUA target port group.

    Its methods raise UserError for an unknown LUN, ALUA state or address.
    """

    __slots__ = ("_testbed", "_thread", "address", "number")  # so that a misspelled assignment fails

    def __init__(self, thread: LoopThread, testbed: Testbed, number: int) -> None:
        self._thread = thread
        self._testbed = testbed
        self.number = number
        self.address = thread.call(partial(testbed.portal.get_address, number))
        """The ``host:port`` at which the port listens."""

    @property
    def urls(self) -> tuple[str, ...]:
        """The URL of each volume at this port."""
        return tuple(url for url in self._testbed.array.urls if url.startswith(f"iscsi://{self.address}/"))

    @property
    def url(self) -> str:
        """The URL of the first volume at this port."""
        return self.urls[0]

    @property
    def alua(self) -> str:
        """The ALUA state: active/optimized, active/non-optimized, standby, unavailable or transitioning."""
        return self.get_alua()

    @alua.setter
    def alua(self, state: str | AccessState) -> None:
        self.set_alua(state)

    def get_alua(self, *, lun: int | None = None) -> str:
        """Return the ALUA state for ``lun``, or else the one for the LUNs without states of their own."""
        return self._thread.call(partial(self._testbed.portal.get_alua, self.number, lun))

    def set_alua(self, state: str | AccessState, *, lun: int | None = None) -> None:
        """Set the ALUA state for ``lun``, or for all LUNs. Sessions get the unit attention 6/2A/06 there."""
        self._thread.call(partial(self._testbed.portal.set_alua, self.number, str(state), lun))

    def redirect(self, to: Port | IscsiArray | str | None) -> None:
        """Redirect logins to a port, an array or a ``host:port``, and ask the sessions to log out. None ends that.

        Another array then also accepts logins for this array's target name.
        """
        if not isinstance(to, Port | IscsiArray | str | None):
            raise UserError(
                f"cannot redirect to {to!r}", fix="give a port such as array.port(2), an array or 'HOST:PORT'"
            )

        to = to.ports[0] if isinstance(to, IscsiArray) else to
        if isinstance(to, Port):
            to._thread.call(partial(to._testbed.portal.accept_target_name, self._testbed.array.config.iqn))

        address = to.address if isinstance(to, Port) else to or ""
        self._thread.call(partial(self._testbed.portal.redirect, self.number, address))

    def down(self) -> None:
        """Reset the connections to this port, and every new one until :meth:`up` is called."""
        self._thread.call(partial(self._testbed.set_port_down, self.number, True))

    def up(self) -> None:
        """Accept connections again."""
        self._thread.call(partial(self._testbed.set_port_down, self.number, False))

    def __repr__(self) -> str:
        return f"<Port {self.number} at {self.address}>"


def expand_host_name(host: str) -> str:
    """Return the initiator name for ``host``, which is an iSCSI name or a short name such as ``host-a``."""
    return host if is_full_name(host) else _HOST_PREFIX + host


def explain_unknown_argument(argument: str, known: Sequence[str]) -> UserError:
    """Return the error for a keyword argument that a fixture's factory does not have."""
    return UserError(f"unknown argument {argument!r}{did_you_mean(argument, known)}", fix=f"use {', '.join(known)}")


def _check_bytes(data: Buffer) -> bytes:
    if not isinstance(data, bytes | bytearray | memoryview):
        raise UserError(f"data must be bytes, such as bytes.fromhex('00 80'), not {type(data).__name__}")
    return bytes(data)
