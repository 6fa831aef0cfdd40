"""A host that changes paths as Linux does, and records each I/O error and each wait for a path."""

import asyncio
import time
from collections.abc import Collection
from contextlib import AsyncExitStack, suppress
from itertools import count
from math import inf
from typing import Any

from initiator_shim.config import ShimConfig
from initiator_shim.initiator.chap import ChapCredentials
from initiator_shim.initiator.command_executor import execute_with_ua_retry, parse_sense
from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.named_commands import build_command
from initiator_shim.service import serve_shim
from storage_model.options.address import Address, split_address
from storage_model.options.secret import Secret
from storage_model.options.token import ShimToken
from storage_model.pair.timeouts import HOST_PATH_TIMEOUT_SECONDS
from storage_model.standards.scsi_mode import ALL_PAGES
from storage_model.standards.scsi_task import ScsiStatus
from tests.campaigns.simulation.event_loop import Process
from tests.campaigns.simulation.management.world import World
from tests.support.cdbs import RESERVE_6, TEST_UNIT_READY, write_cdb
from tests.support.operated_array import BLOCK

CHECK_SECONDS = 5.0
_MODE_SENSE = build_command("MODE SENSE(6)", page_code=ALL_PAGES, read=4).cdb
_IN_TRANSITION = 0x040A
_ISID = b"\x80\0\0\0\0\1"
_LOGIN_SECONDS = 2.0
_RENEWAL_SECONDS = 1.0
_SHIM_PORT = 3261
_TIMEOUT_SECONDS = 30.0
_WRITE_SECONDS = 0.05


class LinuxHost:
    """The host that ``host add --json`` has described as ``settings``. It logs in at ``sites``.

    It writes at the first site. Only for ``mapped_volumes`` does it have a multipath map, and change to the other. If
    it has a shim, it keeps its quorum disk reserved. With ``is_qemu``, ALUA transition (2/04/0A) is an I/O error, as it
    is for QEMU's built-in initiator.
    """

    def __init__(
        self,
        world: World,
        settings: dict[str, Any],
        sites: Collection[str],
        mapped_volumes: Collection[str],
        *,
        is_qemu: bool = False,
    ) -> None:
        self._settings = settings
        self._luns = {volume["name"]: volume["lun"] for site in settings["sites"] for volume in site["volumes"]}
        self._sites = list(sites)
        self._sites_in_order = {volume: list(sites) for volume in self._luns}
        self._mapped_volumes = mapped_volumes
        self._is_qemu = is_qemu
        self.machine = settings["name"].rpartition(":")[2]
        self._process = Process(self.machine, world.network.machine(self.machine), world.loop)
        self._sessions: dict[str, IscsiSession] = {}
        self._lost_at: dict[str, float] = {}
        self._failed_paths: set[tuple[str, str]] = set()
        self._should_write = asyncio.Event()

        self.errors: set[str] = set()
        """The volumes on which the application has had an I/O error."""
        self.stalled: set[str] = set()
        """The volumes on which a write has waited for a closed session, or for a path check."""
        self.write_times: list[float] = []
        """The monotonic time of each successful write."""
        self.is_writing = True
        self.check_seconds = CHECK_SECONDS
        self.pause_seconds = _WRITE_SECONDS
        """The time between two writes to a volume."""

    def start(self, quorum_disk: str = "") -> None:
        if quorum_disk:
            _ = self._process.start(self._own_forever(quorum_disk))
        for site in self._sites:
            _ = self._process.start(self._stay_logged_in(site))
        for volume in sorted(self._luns.keys() - {quorum_disk}):
            _ = self._process.start(self._write_forever(volume))
        for volume in self._mapped_volumes:
            _ = self._process.start(self._check_forever(volume))

    def write_now(self) -> None:
        """End the present pause between two writes."""
        self._should_write.set()

    async def scan(self) -> None:
        """Scan all disks, as a login and ``iscsiadm --rescan`` do."""
        for site in self._sites:
            for volume in self._luns:
                await self.send(site, volume, TEST_UNIT_READY)
                await self.send(site, volume, _MODE_SENSE, length_bytes=4)

    async def send(self, site: str, volume: str, cdb: bytes, data: bytes = b"", length_bytes: int = 0) -> bool | None:
        """Return whether a command has succeeded, or None if Linux would wait: after BUSY, or without a session."""
        session = self._sessions.get(site)
        if session is None or session.ended.done():
            return None

        command = execute_with_ua_retry(session, self._luns[volume], cdb, data, length_bytes, _TIMEOUT_SECONDS)
        try:
            outcome = await self._process.start(command)
        except SessionError:
            return None

        sense = parse_sense(outcome)
        if sense is not None and sense.asc_ascq == _IN_TRANSITION and not self._is_qemu:  # repeated on the same path
            await asyncio.sleep(_WRITE_SECONDS)
            return await self.send(site, volume, cdb, data, length_bytes)
        return None if outcome.status == ScsiStatus.BUSY else outcome.status == ScsiStatus.GOOD

    async def _stay_logged_in(self, site: str) -> None:
        (entry,) = (each for each in self._settings["sites"] if each["site"] == site)
        address = split_address(entry["portals"][0]["address"])
        if self._settings["shim"] and self._settings["shim"]["site"] == site:
            address = Address(self.machine, _SHIM_PORT)
        chap = ChapCredentials(self._settings["chap"]["user"], Secret(self._settings["chap"]["secret"].encode()))
        while True:
            with suppress(SessionError):
                name = self._settings["name"]
                session = await IscsiSession.connect(*address, entry["target"], name, _ISID, _LOGIN_SECONDS, chap=chap)
                self._sessions[site] = session
                await asyncio.wait([session.ended])
                self._lost_at[site] = time.monotonic()
            await asyncio.sleep(_LOGIN_SECONDS)

    async def _own_forever(self, quorum_disk: str) -> None:
        shim = self._settings["shim"]
        config = ShimConfig.from_token(ShimToken.decode(shim["token"]), Address(self.machine, _SHIM_PORT))
        never_closed = AsyncExitStack()  # the shim is killed with its process, and its cleanup could not wait then
        await never_closed.enter_async_context(serve_shim(config))
        while True:
            await self.send(shim["site"], quorum_disk, RESERVE_6)
            await asyncio.sleep(_RENEWAL_SECONDS)

    async def _check_forever(self, volume: str) -> None:
        while True:
            await asyncio.sleep(self.check_seconds)
            for site in self._sites:
                if await self.send(site, volume, TEST_UNIT_READY):
                    self._failed_paths.discard((site, volume))
                else:
                    self._failed_paths.add((site, volume))

    async def _write_forever(self, volume: str) -> None:
        await asyncio.sleep(1)
        for number in count():
            if self.is_writing:
                await self._write(volume, number.to_bytes(BLOCK))
            self._should_write.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(self.pause_seconds):
                    await self._should_write.wait()

    async def _write(self, volume: str, data: bytes) -> None:
        is_mapped = volume in self._mapped_volumes
        sites = self._sites_in_order[volume]
        for site in [each for each in sites if (each, volume) not in self._failed_paths]:
            has_succeeded = await self.send(site, volume, write_cdb(0, fua=True), data)
            if has_succeeded:
                self.write_times.append(time.monotonic())
                return

            if has_succeeded is None:
                self.stalled.add(volume)
            elif not is_mapped:
                self.errors.add(volume)
            if not is_mapped or (has_succeeded is None and not self._has_timed_out(site)):
                return
            self._failed_paths.add((site, volume))
            sites.append(sites.pop(sites.index(site)))
        self.stalled.add(volume)

    def _has_timed_out(self, site: str) -> bool:
        """Return True if the path has been without a session for so long that Linux gives it up."""
        session = self._sessions.get(site)
        if session is not None and not session.ended.done():
            return False
        return time.monotonic() - self._lost_at.get(site, -inf) >= HOST_PATH_TIMEOUT_SECONDS
