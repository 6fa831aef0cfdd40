"""An iSCSI array for each test that asks for one: in milliseconds, without root, with errors on demand. [IO]

One line in your ``conftest.py`` brings the fixtures: ``pytest_plugins = ["target.testing"]``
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
    """An array that runs in a thread of this process until it is closed.

    Whatever is asked of it here has happened when the call returns.
    """

    def __init__(self, config: ArrayConfig) -> None:
        self._exit_stack = ExitStack()
        self.thread = LoopThread("iSCSI array")
        """Where it runs."""
        self._exit_stack.callback(self.thread.stop)
        try:
            self.array = self.thread.run(_start_array(config))
            """To be used in :attr:`thread` only."""
        except BaseException:
            self._exit_stack.close()
            raise
        self._exit_stack.callback(lambda: self.thread.run(self.array.stop()))
        self.urls: tuple[str, ...] = tuple(self.array.urls)
        """``iscsi://HOST:PORT/TARGET/LUN`` of each volume, as libiscsi and QEMU take it."""

    def close(self) -> None:
        """Its devices first. More than once does no harm."""
        self._exit_stack.close()

    @property
    def url(self) -> str:
        """That of the first volume."""
        return self.urls[0]

    def device(self, lun: int = 0, host: str = "host-a") -> PyscsiDevice:
        """A pyscsi device, logged in. Another ``host`` is another initiator, as tests of reservations need it."""
        return self._exit_stack.enter_context(PyscsiDevice(self.urls[lun], f"iqn.2026-11.org.pairvol:{host}"))

    # ------------------------------------------------------------------------------------------------ what goes wrong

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
        """Commands that touch these blocks end with MEDIUM ERROR, and say which block it was.

        ``on``: "read", "write" or "flush" alone. ``lba`` None: whichever blocks. ``sense``: another sense key, and
        another additional sense code (ASC << 8 | ASCQ). ``times``: so many commands, and then no more.
        """
        self._add_fault(lun, Fault(FaultKind.FAIL, _parse_access(on), lba, blocks, times, sense=sense))

    def full(self, *, times: int | None = None, lun: int = 0) -> None:
        """Writes find no space: DATA PROTECT, SPACE ALLOCATION FAILED WRITE PROTECT."""
        self._add_fault(lun, Fault(FaultKind.FULL, times=times))

    def busy(self, times: int | None = None, on: str | None = None, *, lun: int = 0) -> None:
        """Reads and writes end with BUSY."""
        self._add_fault(lun, Fault(FaultKind.BUSY, _parse_access(on), times=times))

    def delay(self, seconds: float, on: str | None = None, *, times: int | None = None, lun: int = 0) -> None:
        """Reads and writes begin so much later. They can be aborted meanwhile."""
        self._add_fault(lun, Fault(FaultKind.DELAY, _parse_access(on), times=times, seconds=seconds))

    def fault(self, words: str, *, lun: int = 0) -> None:
        """The same in words, as in a file of faults: ``fail,on=read,lba=100``."""
        self._add_fault(lun, parse_fault(words, "fault"))

    def heal(self) -> None:
        """No volume has any faults left."""
        for lun in range(len(self.urls)):
            self.thread.call(partial(self._set_faults, lun, ()))

    def drop_sessions(self) -> None:
        """All connections break; initiators may log in again at once."""
        portal = self.array.portal
        assert portal is not None, "it has started"
        self.thread.call(lambda: portal.drop_all("a fault on demand"))

    def _add_fault(self, lun: int, fault: Fault) -> None:
        if lun >= len(self.urls):
            raise UserError(f"no LUN {lun}: the array has {len(self.urls)}")
        self.thread.call(lambda: self._set_faults(lun, (*self._get_faults(lun), fault)))

    def _get_faults(self, lun: int) -> Iterable[Fault]:
        faults = self.array.units[lun].faults
        return () if faults is None else faults.active

    def _set_faults(self, lun: int, faults: Iterable[Fault]) -> None:
        self.array.units[lun].set_faults(faults, asyncio.get_running_loop().call_later)


def _parse_access(on: str | None) -> Access | None:
    if on not in (None, *(access.value for access in Access)):
        raise UserError(f"on={on!r}: a fault is met by read, write or flush")
    return None if on is None else Access(on)


async def _start_array(config: ArrayConfig) -> Array:
    array = Array(config)
    await array.start()
    return array


def start_array(volumes: Sequence[str] = DEFAULT_VOLUMES, access: Sequence[str] = ()) -> IscsiArray:
    """On a free port of 127.0.0.1. ``volumes`` and ``access`` have the words of ``--volume`` and ``--access``.

    See ``pairvol-array --help``. LUNs count from 0. Raises UserError.
    """
    words = ["--portal", "127.0.0.1:0"]
    words += [word for volume in volumes for word in ("--volume", volume)]
    words += [word for rule in access for word in ("--access", rule)]
    return IscsiArray(load_configuration(words)[0])


class Site(IscsiArray):
    """An array with pairs, and the shim through which the hosts of its site go."""

    def __init__(self, config: ArrayConfig) -> None:
        super().__init__(config)
        self._serial = config.serial
        self.shim_urls: tuple[str, ...] = ()

    def start_shim(self) -> None:
        """What logs in before its pairs are made knows other disks."""
        shim = serve_shim(ShimConfig(Address("127.0.0.1", 0), parse_unit_url(self.url, "").address, 3.0, self._serial))
        self.shim_urls = self.thread.run(shim.__aenter__())
        self._exit_stack.callback(lambda: self.thread.run(shim.__aexit__(None, None, None)))

    @property
    def pairs(self) -> list[PairControl]:
        """Its halves of them."""
        assert self.array.peer is not None
        return list(self.array.peer.controls.values())

    @property
    def link_address(self) -> tuple[str, int]:
        """For the other array."""
        assert self.array.peer is not None
        return self.array.peer.link.listen_address

    def host(self, lun: int = 0) -> PyscsiDevice:
        """A pyscsi device of a host at this site, logged in through the shim."""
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
    """Two sites, ``a`` and ``b``. LUN 0 is a quorum disk that no host has won; LUN 1 is mirrored from ``a`` to ``b``.

    State and volumes lie in ``directory``.
    """

    def __init__(self, directory: Path) -> None:
        self._exit_stack = ExitStack()
        try:
            self.b = self._start_site("b", directory, ("127.0.0.1", 9))  # array A dials: it has the lower serial number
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
        """More than once does no harm."""
        self._exit_stack.close()

    def wait_until_mirrored(self) -> None:
        """Both pairs are in PAIR on return: the host that has won the quorum disk keeps it there."""
        self.a.thread.run(self._wait_until(lambda status: status.state is PairState.PAIR))

    def cut_link(self) -> None:
        """The arrays can no longer reach each other; both have suspended their pairs on return."""
        self.b.thread.call(partial(self._link_proxy.cut, CutMode.RESET))
        self.a.thread.run(self._wait_until(_is_partitioned))

    def restore_link(self) -> None:
        """They have met again on return. What becomes of the pairs takes its time."""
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
        await quorum.request(PairRequest(PairVerb.SPLIT, _SERIALS["a"]))  # so that a RESERVE can win it

    async def _wait_until(self, reached: Callable[[PairStatus], bool]) -> None:
        """Both arrays say so of both pairs; theirs is looked at from another thread, and only read."""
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
"""Takes the arguments of :func:`start_array`."""


@pytest.fixture
def iscsi_array_factory() -> Iterator[ArrayFactory]:
    """Starts arrays, as many as a test wants: ``iscsi_array_factory(["1GiB,block=4096"], ["read-only"])``."""
    with ExitStack() as arrays:
        yield lambda *arguments, **options: arrays.enter_context(closing(start_array(*arguments, **options)))


@pytest.fixture
def iscsi_array(iscsi_array_factory: ArrayFactory) -> IscsiArray:
    """One array with a volume of 64 MiB in memory."""
    return iscsi_array_factory()


@pytest.fixture
def array_pair(tmp_path: Path) -> Iterator[ArrayPair]:
    """Two sites, each with an array and a shim, and two mirrored volumes."""
    with closing(ArrayPair(tmp_path)) as pair:
        yield pair


@pytest.fixture
def witness_url(tmp_path: Path) -> Iterator[str]:
    """The URL of an empty embedded witness, for ``endpoints`` in the ``[witness]`` section of both arrays."""
    with running_witness(tmp_path / "witness") as url:
        yield url
