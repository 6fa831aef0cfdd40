"""A host that writes and discards regions of its own while there are snapshots, and the checker for its discards.

After GOOD, the P-VOL must have a hole in the range. In PAIR, so must the S-VOL. The holes must be durable, but only
after a flush if the write cache is on.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from random import Random
from unittest.mock import patch

from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.named_commands import build_command
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.states import PairRole
from storage_model.protocol import forward_frames
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import Pieces
from target.replication.data_path.p_vol import PrimaryVolume
from target.scsi.commands import provisioning
from tests.campaigns.simulation.arrays import LUNS, PORTAL, REGIONS, SimulatedArray
from tests.campaigns.simulation.clients import Client
from tests.campaigns.simulation.disks import BLOCK, list_numbers, numbered
from tests.campaigns.simulation.durability import Durability
from tests.campaigns.simulation.event_loop import Process
from tests.campaigns.simulation.features import DATA
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.sites import SimulatedSites
from tests.support.cdbs import SYNCHRONIZE_CACHE, write_cdb

_OWN_REGIONS = range(REGIONS[DATA], REGIONS[DATA] + 4)
_REGION_BLOCKS = REGION_BYTES // BLOCK
_FIRST_VALUE = 1 << 40  # above the write numbers of all other hosts
_MAX_ROUNDS = 150


@contextmanager
def counting_skips(sites: SimulatedSites) -> Iterator[None]:
    """Reduce the pieces of an unmap to one region. Count the skipped ones, and the power cuts that follow any."""
    outcomes = sites.journal.outcomes
    skip_holes = PrimaryVolume.skip_holes
    lost_power = sites.lost_power
    has_skipped = False

    async def on_skip(primary: PrimaryVolume, pieces: Pieces) -> Pieces:
        nonlocal has_skipped
        if skipped := await skip_holes(primary, pieces):
            outcomes[f"hole skipped in {primary._replica.state.name}"] += len(skipped)
            has_skipped = True
        return skipped

    def on_power_cut(serial: str) -> None:
        if has_skipped:
            outcomes["power cut after a skipped hole"] += 1
        lost_power(serial)

    with (
        patch.object(PrimaryVolume, "skip_holes", on_skip),
        patch.object(sites, "lost_power", on_power_cut),
        patch.object(provisioning, "UNMAP_PIECE_BYTES", REGION_BYTES),
        patch.object(forward_frames, "UNMAP_PIECE_BYTES", REGION_BYTES),
    ):
        yield


class DiscardingHost:
    """The host and the checker. Create it before the arrays start, because it adds its regions to the data volume."""

    def __init__(self, sites: SimulatedSites, seed: int) -> None:
        self._sites = sites
        self._random = Random(f"discards of {seed}")
        self._durability = Durability(sites.journal, sites.arrays, sites.order)
        self._values = count(_FIRST_VALUE)
        self._acknowledged: set[int] = set()  # a failed write may still arrive after a discard
        for array in sites.arrays:
            array.sizes[DATA] = _OWN_REGIONS.stop * REGION_BYTES
            array.disk.frees_zeros = True

    @contextmanager
    def running(self) -> Iterator[None]:
        network = self._sites.network
        process = Process("discarder", network.machine("discarder"), self._sites.loop)
        _ = process.start(self._run())
        yield
        network.kill(process, power=False)

    async def _run(self) -> None:
        random = self._random
        arrays = self._sites.arrays
        isid = bytes.fromhex("00023d000001")
        clients = [Client("iqn.2026-11.org.pairvol:discarder", isid, array.name, PORTAL) for array in arrays]
        for _ in range(_MAX_ROUNDS):
            await asyncio.sleep(0.05 * random.expovariate(1.0))
            client = random.choice(clients)
            region = random.choice(_OWN_REGIONS)
            if (chance := random.random()) < 0.05:
                await self._write(client, region)
            elif chance < 0.2:
                if volume := random.choice(arrays).disk.volumes.get(DATA):  # the array may have yet to create it
                    volume.stray_regions.add(region)
            else:
                await self._discard(client, _OWN_REGIONS[random.randrange(2) :])

    async def _write(self, client: Client, region: int) -> None:
        value = next(self._values)
        cdb = write_cdb(region * _REGION_BLOCKS, 1, fua=self._random.random() < 0.5)
        if await _succeeds(client, cdb, numbered(value, 1)):
            self._acknowledged.add(value)

    async def _discard(self, client: Client, regions: range) -> None:
        lba = regions.start * _REGION_BLOCKS
        blocks = len(regions) * _REGION_BLOCKS
        unmap = build_command("UNMAP", lba=lba, blocks=blocks)
        write_same = build_command("WRITE SAME(10)", lba=lba, blocks=blocks, unmap=True)
        commands = (unmap.cdb, unmap.data_out), (write_same.cdb, bytes(BLOCK))
        before = self._list_current(client)
        may_be_cached = self._durability.may_cache
        if not await _succeeds(client, *self._random.choice(commands)):
            return

        is_durable = not (may_be_cached or self._durability.may_cache)
        if self._random.random() < 0.3 and await _succeeds(client, SYNCHRONIZE_CACHE):
            is_durable = True
        if self._list_current(client) == before:
            for array, _ in before:
                self._check(array, regions, is_durable=is_durable)

    def _list_current(self, client: Client) -> list[tuple[SimulatedArray, object]]:
        """Return the arrays that must apply a command of ``client``, with values that a fault or an epoch changes."""
        is_in_pair = self._durability.identify_mirroring(DATA) is not None
        replicas = [(array, array.controls[DATA].replica) for array in self._sites.arrays if DATA in array.controls]
        return [
            (array, (replica, replica.record.committed.epoch, array.disk.device.fault_count))
            for array, replica in replicas
            if is_in_pair or (array.name == client.host and replica.role is PairRole.P_VOL)
        ]

    def _check(self, array: SimulatedArray, regions: range, *, is_durable: bool) -> None:
        journal = self._sites.journal
        journal.outcomes["discard checked"] += 1
        volume = array.disk.volumes[DATA]
        values = volume.durable_numbers if is_durable else list_numbers(volume.live)
        for region in regions:
            if values[region * _REGION_BLOCKS] in self._acknowledged or region in volume.stray_regions:
                journal.violated(
                    Invariant.DISCARD, f"{DATA}: a discard got GOOD, but region {region} is no hole at {array.name}"
                )


async def _succeeds(client: Client, cdb: bytes, data: bytes = b"") -> bool:
    try:
        return (await client.execute(LUNS[DATA], cdb, data)).status == ScsiStatus.GOOD
    except SessionError:
        return False
