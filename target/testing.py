"""Pytest fixtures that give each test its own iSCSI target, with fault injection. [IO]

An array runs in a thread of the test process, starts in milliseconds and needs no root. To enable the fixtures, add
``pytest_plugins = ["target.testing"]`` to your ``conftest.py``.

- ``iscsi_array``: an :class:`IscsiArray` with one 64 MiB volume in memory.
- ``iscsi_array_factory``: a function that starts arrays with other volumes or access rules.
- ``array_pair``: an :class:`ArrayPair`, two sites with synchronous replication.
- ``witness_url``: the URL of an embedded witness.

Example::

    def test_client_retries_when_busy(iscsi_array):
        iscsi_array.busy(times=2)
        my_client.read(iscsi_array.url, lba=0)

Without pytest's fixtures, call :func:`start_array` and then :meth:`IscsiArray.close`.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import TypeAlias

import pytest

from initiator_shim.__main__ import serve_shim
from initiator_shim.config import ShimConfig, parse_unit_url
from initiator_shim.pyscsi_device import PyscsiDevice
from storage_model.errors import UserError
from storage_model.fault import Access, Fault, FaultKind, parse_fault
from storage_model.options.address import Address, format_address
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairState, PairVerb
from storage_model.process.loop_thread import LoopThread
from storage_model.protocol.pair_status import PairStatus, StatusFlag
from target.__main__ import load_configuration
from target.array import Array
from target.configuration.config import ArrayConfig, parse_config
from target.link.proxy import CutMode, LinkProxy
from target.pairs.control import PairControl
from target.witness.embedded import EmbeddedWitness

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


class Site(IscsiArray):
    """One site of an :class:`ArrayPair`: an array and the shim through which the site's hosts connect.

    ``urls`` address the array directly, and ``shim_urls`` the same LUNs through the shim.
    """

    def __init__(self, config: ArrayConfig) -> None:
        super().__init__(config)
        self._serial = config.serial
        self.shim_urls: tuple[str, ...] = ()

    def start_shim(self) -> None:
        """Start the shim and set ``shim_urls``. Create the pairs first, because that changes the S-VOLs' WWIDs."""
        shim = serve_shim(ShimConfig(Address("127.0.0.1", 0), parse_unit_url(self.url, "").address, 3.0, self._serial))
        self.shim_urls = self.thread.run(shim.__aenter__())
        self._exit_stack.callback(lambda: self.thread.run(shim.__aexit__(None, None, None)))

    @property
    def pairs(self) -> list[PairControl]:
        """The controllers of this site's replicas, one per pair. Run their coroutines in :attr:`thread`."""
        assert self.array.peer is not None
        return list(self.array.peer.controls.values())

    @property
    def link_address(self) -> tuple[str, int]:
        """The host and port on which this array listens for the replication link."""
        assert self.array.peer is not None
        return self.array.peer.link.listen_address

    def host(self, lun: int = 0) -> PyscsiDevice:
        """Log in to ``lun`` through the shim as this site's host, and return a pyscsi device."""
        name = f"iqn.2026-11.org.pairvol:host-{self._serial}"
        return self._exit_stack.enter_context(PyscsiDevice(self.shim_urls[lun], name))


_PAIR_TIMEOUT_SECONDS = 10.0
_SERIALS = {"a": "30095", "b": "30096"}
_SITE_TEMPLATE = """
[array]
iqn = "iqn.2026-11.org.pairvol:site-{site}"
serial = "{serial}"
state_dir = "state-{site}"
portals = []
[[portal_groups]]
tag = {tag}
portals = ["127.0.0.1:0"]
[remote_copy]
listen = "127.0.0.1:0"
peer = "{peer}"
peer_serial = "{peer_serial}"
"""
_PAIR_TEMPLATE = """
[[volumes]]
name = "{name}"
size = "16MiB"
file = "{name}.img"
quorum = {quorum}
[[pairs]]
name = "{name}"
volume = "{name}"
"""


class ArrayPair:
    """Two connected sites, ``a`` and ``b`` (each a :class:`Site`), with two pairs of 16 MiB volumes.

    LUN 0 is a quorum disk that is armed (split), so that the first host to send RESERVE wins it. LUN 1 is a data volume
    in state PAIR, with its P-VOL at ``a``. State and volume files are stored in ``directory``. Methods that wait for a
    state raise TimeoutError after 10 s.
    """

    def __init__(self, directory: Path) -> None:
        self._exit_stack = ExitStack()
        try:
            self.b = self._start_site("b", directory, ("127.0.0.1", 9))  # a dummy peer address: site A connects to B
            self._link_proxy = LinkProxy(self.b.link_address)
            peer = self.b.thread.run(self._link_proxy.listen())
            self._exit_stack.callback(lambda: self.b.thread.run(self._link_proxy.close()))
            self.a = self._start_site("a", directory, peer)
            self.a.thread.run(self._create_pairs())
            for site in (self.a, self.b):
                site.start_shim()
        except BaseException:
            self._exit_stack.close()
            raise

    def close(self) -> None:
        """Stop both sites. May be called more than once."""
        self._exit_stack.close()

    def wait_until_mirrored(self) -> None:
        """Wait until both pairs are in state PAIR at both sites. The quorum pair gets there once a host has won it."""
        self.a.thread.run(self._wait_until(lambda status: status.state is PairState.PAIR))

    def cut_link(self) -> None:
        """Cut the replication link, and wait until both arrays have detected the loss and suspended their pairs."""
        self.b.thread.call(partial(self._link_proxy.cut, CutMode.RESET))
        self.a.thread.run(self._wait_until(_is_partitioned))

    def restore_link(self) -> None:
        """Restore the replication link and wait until the arrays have reconnected. Does not wait for a resync."""
        self.b.thread.call(self._link_proxy.restore)
        self.a.thread.run(self._wait_until(lambda status: StatusFlag.LINK_UP in status.flags))

    def _start_site(self, site: str, directory: Path, peer: tuple[str, int]) -> Site:
        serial, peer_serial = _SERIALS[site], _SERIALS["b" if site == "a" else "a"]
        tag = 2 if site == "a" else 3
        text = _SITE_TEMPLATE.format(
            site=site, tag=tag, serial=serial, peer=format_address(peer), peer_serial=peer_serial
        )
        text += _PAIR_TEMPLATE.format(name="quorum", quorum="true") + _PAIR_TEMPLATE.format(name="data", quorum="false")
        array = Site(parse_config(text, str(directory / f"site-{site}.toml")))
        return self._exit_stack.enter_context(closing(array))

    async def _create_pairs(self) -> None:
        await self._wait_until(lambda status: StatusFlag.LINK_UP in status.flags)
        for pair in self.a.pairs:
            await pair.request(PairRequest(PairVerb.CREATE, _SERIALS["a"], no_copy=True))
        await self._wait_until(lambda status: status.state is PairState.PAIR)
        quorum, _ = self.a.pairs
        await quorum.request(PairRequest(PairVerb.SPLIT, _SERIALS["a"]))  # arm the quorum disk for a RESERVE

    async def _wait_until(self, reached: Callable[[PairStatus], bool]) -> None:
        """Poll until ``reached`` is true for both pairs at both sites. Reads site B's status from site A's thread."""
        async with asyncio.timeout(_PAIR_TIMEOUT_SECONDS):
            while not all(reached(pair.status()) for site in (self.a, self.b) for pair in site.pairs):  # noqa: ASYNC110
                await asyncio.sleep(0.001)


def _is_partitioned(status: PairStatus) -> bool:
    return StatusFlag.LINK_UP not in status.flags and status.state not in (PairState.COPY, PairState.PAIR)


@contextmanager
def running_witness(directory: Path) -> Iterator[str]:
    """Run the embedded witness in a thread, on a free port of 127.0.0.1, and yield its URL.

    The keys are persisted in ``directory``. Raises UserError.
    """
    witness, thread = EmbeddedWitness(directory), LoopThread("witness")
    try:
        thread.run(witness.start())
        yield witness.url
    finally:
        thread.run(witness.stop())
        thread.stop()


ArrayFactory: TypeAlias = Callable[..., IscsiArray]
"""The type of the ``iscsi_array_factory`` fixture: a function with the signature of :func:`start_array`."""


@pytest.fixture
def iscsi_array_factory() -> Iterator[ArrayFactory]:
    """A function that starts an array, with the arguments of :func:`start_array`. All arrays stop after the test.

    Example: ``iscsi_array_factory(["1GiB,block=4096"], ["read-only"])``.
    """
    with ExitStack() as arrays:
        yield lambda *arguments, **options: arrays.enter_context(closing(start_array(*arguments, **options)))


@pytest.fixture
def iscsi_array(iscsi_array_factory: ArrayFactory) -> IscsiArray:
    """A running array with one 64 MiB in-memory volume at LUN 0. It stops after the test."""
    return iscsi_array_factory()


@pytest.fixture
def array_pair(tmp_path: Path) -> Iterator[ArrayPair]:
    """Two running sites, each with an array and a shim, that replicate a quorum disk and a data volume."""
    with closing(ArrayPair(tmp_path)) as pair:
        yield pair


@pytest.fixture
def witness_url(tmp_path: Path) -> Iterator[str]:
    """The URL of an empty embedded witness, for ``endpoints`` in the ``[witness]`` section of both arrays."""
    with running_witness(tmp_path / "witness") as url:
        yield url
