"""A multipath host that writes to its volumes throughout a cell, and checks them at the end."""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from typing import Any

from initiator_shim.initiator.chap import ChapCredentials
from initiator_shim.initiator.command_executor import execute_with_ua_retry
from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.transport import IscsiSession
from storage_model.options.address import split_address
from storage_model.options.secret import Secret
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.standards.scsi_task import ScsiStatus
from tests.campaigns.simulation.event_loop import Process
from tests.campaigns.simulation.management.world import World
from tests.support.cdbs import read_cdb, write_cdb
from tests.support.operated_array import BLOCK

_SLOTS = 3
"""The number of blocks that the host writes in each volume. Each is in another region."""
_TIMEOUT_SECONDS = 5.0
_RETRY_SECONDS = 0.5
_INACCESSIBLE = "not accessible"
_WRITER_ISID = b"\x80\0\0\0\0\1"
_READER_ISID = b"\x80\0\0\0\0\2"


@dataclass(slots=True)
class _Slot:
    """A block that holds the number of a write. Writes after the ``acknowledged`` one may have landed too."""

    lba: int
    acknowledged: int = 0
    sent: int = 0


@dataclass(slots=True)
class _Path:
    portal: dict[str, Any]
    """The site's entry in the output of ``host add --json``."""
    isid: bytes = _WRITER_ISID
    session: IscsiSession | None = None
    login: asyncio.Lock = field(default_factory=asyncio.Lock)


class Writer:
    """The host that ``host add --json`` has described as ``settings``. It has one FUA write in flight per volume."""

    def __init__(self, world: World, settings: dict[str, Any], machine: str = "host") -> None:
        self._world = world
        self._name = settings["name"]
        self._chap = ChapCredentials(settings["chap"]["user"], Secret(settings["chap"]["secret"].encode()))
        self._paths = [_Path(site) for site in settings["sites"]]
        self._luns = {volume["name"]: volume["lun"] for site in settings["sites"] for volume in site["volumes"]}
        self._slots = {name: [_Slot(each * REGION_BYTES // BLOCK) for each in range(_SLOTS)] for name in self._luns}
        self._process = Process(machine, world.network.machine(machine), world.loop)
        self._tasks: list[asyncio.Task[None]] = []
        self.pause_seconds = 0.5
        """The time between two writes to a volume."""
        self._is_stopping = False

    @property
    def volumes(self) -> list[str]:
        return list(self._luns)

    def start(self) -> None:
        self._is_stopping = False
        self._tasks = [self._process.start(self._write_forever(name)) for name in self._luns]

    async def stop(self) -> None:
        """Return when no write is in flight."""
        self._is_stopping = True
        await asyncio.gather(*self._tasks)

    async def _write_forever(self, volume: str) -> None:
        for slot in self._cycle(volume):
            slot.sent += 1
            data = slot.sent.to_bytes(BLOCK)
            paths = self._paths if slot.sent % 2 else self._paths[::-1]
            if await self._send(paths, volume, write_cdb(slot.lba, fua=True), data) is None:
                await asyncio.sleep(_RETRY_SECONDS)
            else:
                slot.acknowledged = slot.sent
                await asyncio.sleep(self.pause_seconds)

    def _cycle(self, volume: str) -> Iterator[_Slot]:
        for number in count():
            if self._is_stopping:
                return
            yield self._slots[volume][number % _SLOTS]

    async def check(self, volume: str) -> str:
        """Return "complete" if the volume has every acknowledged write, or else a description of its data."""
        result = await self._process.start(self._check(volume))
        if result != _INACCESSIBLE:
            return result
        for site in self._world.sites:  # this host has no cache, so an operator can admit it to a new WWID
            await self._world.pairvol(f"host reattach {self._name} --volume {volume} --force", site)
        return await self._process.start(self._check(volume))

    async def _check(self, volume: str) -> str:
        paths = [_Path(path.portal, _READER_ISID) for path in self._paths]
        numbers = []
        try:
            for slot in self._slots[volume]:
                data = await self._send(paths, volume, read_cdb(slot.lba, 1), length_bytes=BLOCK)
                if data is None:
                    return _INACCESSIBLE
                numbers.append(int.from_bytes(data))
        finally:
            for session in filter(None, (path.session for path in paths)):
                await session.logout()
        slots = zip(self._slots[volume], numbers, strict=True)
        is_complete = all(slot.acknowledged <= number <= slot.sent for slot, number in slots)
        return "complete" if is_complete else f"other writes than the acknowledged ones: {numbers}"

    async def _send(
        self, paths: Sequence[_Path], volume: str, cdb: bytes, data: bytes = b"", length_bytes: int = 0
    ) -> bytes | None:
        """Try a command on each path. Return its data, or None if it has failed on all."""
        for path in paths:
            session = await self._connect(path)
            if session is None:
                continue
            try:
                lun = self._luns[volume]
                outcome = await execute_with_ua_retry(session, lun, cdb, data, length_bytes, _TIMEOUT_SECONDS)
            except SessionError:
                session.close()  # the next login aborts the command, before any later write to its block
                continue
            if outcome.status == ScsiStatus.GOOD:
                return bytes(outcome.data_in)
        return None

    async def _connect(self, path: _Path) -> IscsiSession | None:
        async with path.login:
            if path.session is None or path.session.ended.done():
                path.session = None
                host, port = split_address(path.portal["portals"][0]["address"])
                with suppress(SessionError):
                    path.session = await IscsiSession.connect(
                        host, port, path.portal["target"], self._name, path.isid, _RETRY_SECONDS, chap=self._chap
                    )
            return path.session
