"""Hosts that write labelled regions, and the oracle for the data that they may read."""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field

from initiator_shim.initiator.command_executor import execute_with_ua_retry, parse_sense
from initiator_shim.initiator.logical_units import report_luns
from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.named_commands import build_command
from storage_model.reservations.persistent import ReservationType
from storage_model.standards.scsi_cdb import PrOutAction
from storage_model.standards.scsi_pages import VpdPage
from storage_model.standards.scsi_persistent_reservation import BasicParameters
from storage_model.standards.scsi_sense import AscAscq, SenseData, SenseKey
from storage_model.standards.scsi_task import ScsiStatus
from tests.support.cdbs import READ_CAPACITY_10, TEST_UNIT_READY, pr_out_cdb, read_cdb, write_cdb
from tests.support.managed_sites import ManagedSite

REGION_BYTES = 64 << 10
REGIONS = 64
VOLUME_BYTES = REGIONS * REGION_BYTES
ZEROS = ""
"""The label of a region that has only zeros."""
GOOD = "GOOD"
CONFLICT = ScsiStatus.RESERVATION_CONFLICT.name
_NOT_SUPPORTED = str(SenseData(SenseKey.ILLEGAL_REQUEST, AscAscq.LOGICAL_UNIT_NOT_SUPPORTED))
_LABEL_BYTES = 32
_TIMEOUT_SECONDS = 5.0


def encode_region(label: str) -> bytes:
    return label.encode().ljust(_LABEL_BYTES, b"\0") * (REGION_BYTES // _LABEL_BYTES)


def decode_regions(data: bytes) -> list[str]:
    """Return the label of each region of ``data``, or "garbage" for a region that no host has written."""
    labels = []
    for offset in range(0, len(data), REGION_BYTES):
        label = data[offset : offset + _LABEL_BYTES].rstrip(b"\0").decode("ascii", "replace")
        labels.append(label if encode_region(label) == data[offset : offset + REGION_BYTES] else "garbage")
    return labels


@dataclass
class Contents:
    """The data that a volume or a snapshot may have: one of ``images``, each with a set of labels for each region."""

    images: list[list[set[str]]] = field(default_factory=lambda: [[{ZEROS} for _ in range(REGIONS)]])
    history: list[set[str]] = field(default_factory=lambda: [{ZEROS} for _ in range(REGIONS)])
    """All labels that each region has ever had."""

    def record(self, regions: range, label: str, *, is_acknowledged: bool) -> None:
        """Record a write. Without an acknowledgement, each region may have its old or its new data."""
        for region in regions:
            self.history[region].add(label)
            for image in self.images:
                image[region] = {label} if is_acknowledged else image[region] | {label}

    def allow_older(self) -> None:
        """Accept the loss of any writes so far."""
        self.images = [[set(labels) for labels in self.history]]

    def describe_difference(self, labels: list[str]) -> str:
        """Return "" if the volume may have ``labels``, and otherwise the first wrong region."""
        for image in self.images:
            if not (wrong := [region for region in range(REGIONS) if labels[region] not in image[region]]):
                return ""
        return f"region {wrong[0]} has {labels[wrong[0]]!r} instead of one of {sorted(image[wrong[0]])}"


@dataclass(frozen=True)
class Path:
    """A LUN as one host sees it at one site."""

    wwid: str
    size_bytes: int
    is_active: bool
    """True if the site accepts writes, at least from the holder of a reservation."""


class Host:
    """An initiator with one session for each site. It logs in on demand, and no method raises SessionError."""

    def __init__(self, name: str, block_bytes: int = 512) -> None:
        self.iqn = f"iqn.2026-11.org.example:{name}"
        self._blocks_per_region = REGION_BYTES // block_bytes
        self._sessions: dict[ManagedSite, IscsiSession] = {}
        self._login_locks: dict[ManagedSite, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def _connect(self, site: ManagedSite) -> IscsiSession:
        async with self._login_locks[site]:  # a second login would end the session of the first
            if site not in self._sessions or self._sessions[site].ended.done():
                self._sessions[site] = await IscsiSession.connect(*site.address, site.iqn, self.iqn)
            return self._sessions[site]

    def disconnect(self, sites: Iterable[ManagedSite]) -> None:
        """Close the connections to ``sites`` without a logout."""
        for site in sites:
            if session := self._sessions.pop(site, None):
                session.close()

    async def log_out(self) -> None:
        while self._sessions:
            await self._sessions.popitem()[1].logout()

    async def send(
        self, site: ManagedSite, lun: int, cdb: bytes, data: bytes = b"", length: int = 0
    ) -> tuple[str, bytes]:
        """Return the outcome, which is GOOD or the reason for the failure, and the received data."""
        try:
            outcome = await execute_with_ua_retry(await self._connect(site), lun, cdb, data, length, _TIMEOUT_SECONDS)
        except SessionError as error:
            self.disconnect([site])
            return str(error), b""
        return str(parse_sense(outcome) or ScsiStatus(outcome.status).name), outcome.data_in

    async def list_luns(self, site: ManagedSite) -> list[int]:
        """Rescan the site. The result is empty if the login fails."""
        with contextlib.suppress(SessionError):
            return await report_luns(await self._connect(site), _TIMEOUT_SECONDS)
        self.disconnect([site])
        return []

    async def is_rejected(self, site: ManagedSite, lun: int) -> bool:
        """Return True if the host sees ``lun``, but is attached to an earlier disk there."""
        if lun not in await self.list_luns(site):
            return False
        return (await self.send(site, lun, TEST_UNIT_READY))[0] == _NOT_SUPPORTED

    async def find_path(self, site: ManagedSite, lun: int) -> Path | None:
        """Rescan the site, and return the path to ``lun``, or None if the host does not see it."""
        if lun not in await self.list_luns(site):
            return None
        outcome, page = await self.send(
            site, lun, *build_command("INQUIRY", page_code=VpdPage.DEVICE_IDENTIFICATION, read=256)
        )
        if outcome != GOOD:
            return None
        _, capacity = await self.send(site, lun, READ_CAPACITY_10, length=8)
        size_bytes = (int.from_bytes(capacity[:4]) + 1) * int.from_bytes(capacity[4:])
        outcome = await self.write(site, lun, range(0), ZEROS)
        return Path(page[8 : 8 + page[7]].hex(), size_bytes, outcome in (GOOD, CONFLICT))

    async def read(self, site: ManagedSite, lun: int) -> list[str] | None:
        """Return the labels of the first REGIONS regions, or None if the read fails."""
        outcome, data = await self.send(site, lun, read_cdb(0, REGIONS * self._blocks_per_region), length=VOLUME_BYTES)
        return decode_regions(data) if outcome == GOOD else None

    async def write(self, site: ManagedSite, lun: int, regions: range, label: str, *, fua: bool = True) -> str:
        """Write, or unmap if the label is ZEROS, and return the outcome."""
        lba = regions.start * self._blocks_per_region
        blocks = len(regions) * self._blocks_per_region
        if label == ZEROS and regions:
            unmap = build_command("UNMAP", lba=lba, blocks=blocks)
            return (await self.send(site, lun, unmap.cdb, unmap.data_out))[0]
        cdb = write_cdb(lba, blocks, fua=fua)
        return (await self.send(site, lun, cdb, encode_region(label) * len(regions)))[0]

    async def reserve(self, site: ManagedSite, lun: int) -> str:
        """Register with APTPL, take a Write Exclusive, Registrants Only reservation, and return the outcome."""
        pr_type = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY
        register = pr_out_cdb(PrOutAction.REGISTER_AND_IGNORE_EXISTING_KEY, pr_type)
        await self.send(site, lun, register, BasicParameters(0, 7, aptpl=True).encode())
        return (await self.send(site, lun, pr_out_cdb(PrOutAction.RESERVE, pr_type), BasicParameters(7, 0).encode()))[0]
