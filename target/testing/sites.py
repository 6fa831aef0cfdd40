"""Two replicating arrays and their witness, in threads of the test process. [IO]"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path

from initiator_shim.__main__ import serve_shim
from initiator_shim.config import ShimConfig, parse_unit_url
from initiator_shim.pyscsi_device import PyscsiDevice
from storage_model.options.address import Address, format_address
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairState, PairVerb
from storage_model.process.loop_thread import LoopThread
from storage_model.protocol.pair_status import PairStatus, StatusFlag
from target.configuration.config import ArrayConfig, parse_config
from target.link.proxy import CutMode, LinkProxy
from target.pairs.control import PairControl
from target.testing.array import IscsiArray
from target.witness.embedded import EmbeddedWitness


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
