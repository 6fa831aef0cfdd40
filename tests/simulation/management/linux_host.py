"""A host that changes paths as Linux does, and records each I/O error and each wait for a path."""

import asyncio
from collections.abc import Collection
from contextlib import suppress
from itertools import count
from typing import Any

from initiator_shim.initiator.chap import ChapCredentials
from initiator_shim.initiator.command_executor import execute_with_ua_retry, parse_sense
from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.named_commands import build_command
from storage_model.options.address import split_address
from storage_model.options.secret import Secret
from storage_model.standards.scsi_mode import ALL_PAGES
from storage_model.standards.scsi_task import ScsiStatus
from tests.simulation.event_loop import Process
from tests.simulation.management.world import World
from tests.support.cdbs import TEST_UNIT_READY, write_cdb
from tests.support.hand_written_sites import BLOCK

CHECK_SECONDS = 5.0
_MODE_SENSE = build_command("MODE SENSE(6)", page_code=ALL_PAGES, read=4).cdb
_IN_TRANSITION = 0x040A
_ISID = b"\x80\0\0\0\0\1"
_LOGIN_SECONDS = 2.0
_TIMEOUT_SECONDS = 30.0
_WRITE_SECONDS = 0.05


class LinuxHost:
    """The host that ``host add --json`` has described as ``settings``. It logs in at ``sites``.

    It writes at the first site. Only for ``mapped_volumes`` does it have a multipath map, and change to the other.
    """

    def __init__(
        self, world: World, settings: dict[str, Any], sites: Collection[str], mapped_volumes: Collection[str]
    ) -> None:
        self._settings = settings
        self._luns = {volume["name"]: volume["lun"] for volume in settings["sites"][0]["volumes"]}
        self._sites = list(sites)
        self._sites_in_order = {volume: list(sites) for volume in self._luns}
        self._mapped_volumes = mapped_volumes
        self._process = Process("host", world.network.machine("host"), world.loop)
        self._sessions: dict[str, IscsiSession] = {}
        self._failed_paths: set[tuple[str, str]] = set()

        self.errors: set[str] = set()
        """The volumes on which the application has had an I/O error."""
        self.stalled: set[str] = set()
        """The volumes on which a write has waited for a closed session, or for a path check."""
        self.is_writing = True

    def start(self) -> None:
        for site in self._sites:
            _ = self._process.start(self._stay_logged_in(site))
        for volume in self._luns:
            _ = self._process.start(self._write_forever(volume))
        for volume in self._mapped_volumes:
            _ = self._process.start(self._check_forever(volume))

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
        if sense is not None and sense.asc_ascq == _IN_TRANSITION:  # Linux repeats the command on the same path
            await asyncio.sleep(_WRITE_SECONDS)
            return await self.send(site, volume, cdb, data, length_bytes)
        return None if outcome.status == ScsiStatus.BUSY else outcome.status == ScsiStatus.GOOD

    async def _stay_logged_in(self, site: str) -> None:
        (entry,) = (each for each in self._settings["sites"] if each["site"] == site)
        address = split_address(entry["portals"][0]["address"])
        chap = ChapCredentials(self._settings["chap"]["user"], Secret(self._settings["chap"]["secret"].encode()))
        while True:
            with suppress(SessionError):
                name = self._settings["name"]
                session = await IscsiSession.connect(*address, entry["target"], name, _ISID, _LOGIN_SECONDS, chap=chap)
                self._sessions[site] = session
                await asyncio.wait([session.ended])
            await asyncio.sleep(_LOGIN_SECONDS)

    async def _check_forever(self, volume: str) -> None:
        while True:
            await asyncio.sleep(CHECK_SECONDS)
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
            await asyncio.sleep(_WRITE_SECONDS)

    async def _write(self, volume: str, data: bytes) -> None:
        is_mapped = volume in self._mapped_volumes
        sites = self._sites_in_order[volume]
        for site in [each for each in sites if (each, volume) not in self._failed_paths]:
            has_succeeded = await self.send(site, volume, write_cdb(0, fua=True), data)
            if has_succeeded:
                return

            if has_succeeded is None:
                self.stalled.add(volume)
            elif not is_mapped:
                self.errors.add(volume)
            if not is_mapped:
                return
            self._failed_paths.add((site, volume))
            sites.append(sites.pop(sites.index(site)))
        self.stalled.add(volume)
