"""Initiators that write self-describing blocks to the data pairs through the shims, and read them back."""

import asyncio
from contextlib import suppress
from pathlib import Path
from random import Random

from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.task import ScsiOutcome
from storage_model.errors import UserError
from storage_model.standards.scsi_sense import AscAscq, SenseKey, decode_sense
from storage_model.standards.scsi_task import ScsiStatus
from tests.chaos.pairs.blocks import VolumeBlocks, encode
from tests.chaos.pairs.journal import Journal
from tests.chaos.pairs.volumes import BLOCK, SITES, PairedVolume
from tests.simulation.clients import Client
from tests.support.cdbs import read_cdb, write_cdb
from tests.support.management import reattach

COMMAND_SECONDS = 5.0
_UNIT_BLOCKS = 16
_BACK_OFF_SECONDS = 0.03
_READS = 0.15


class VolumeUnderTest:
    """A pair and the model of its contents. Writers wait for ``gate``, and use ``with`` to count in-flight commands."""

    def __init__(self, pair: PairedVolume) -> None:
        self.pair = pair
        self.blocks = VolumeBlocks(pair.lun)
        self.gate = asyncio.Event()
        self.gate.set()
        self._idle = asyncio.Event()
        self._idle.set()
        self._in_flight = 0

    def __enter__(self) -> None:
        self._in_flight += 1
        self._idle.clear()

    def __exit__(self, *_: object) -> None:
        self._in_flight -= 1
        if not self._in_flight:
            self._idle.set()

    async def shut(self) -> None:
        """Block new commands, and wait for in-flight commands to complete."""
        self.gate.clear()
        await self._idle.wait()


class Initiator:
    """A client that sends numbered writes and verified reads. ``number`` is the writer ID stored in its blocks."""

    def __init__(self, number: int, client: Client, state_dir: Path, journal: Journal) -> None:
        self.number = number
        self.client = client
        self._state_dir = state_dir
        self._journal = journal
        self._sequence = 0

    async def write(self, volume: VolumeUnderTest, lbas: range) -> ScsiOutcome:
        """Write the next write number to the blocks, and update the model. Raises SessionError."""
        await self.client.session()
        self._sequence += 1
        number = self._sequence
        data = b"".join(encode(volume.pair.lun, self.number, lba, number) for lba in lbas)
        volume.blocks.begin(self.number, lbas, number)
        self._journal.counts["writes"] += 1
        outcome = await self.client.execute(
            volume.pair.lun, write_cdb(lbas.start, len(lbas)), data, timeout=COMMAND_SECONDS
        )
        await reattach_if_needed(self.client, self._state_dir, outcome)
        if outcome.status == ScsiStatus.GOOD:
            self._journal.counts["writes acknowledged"] += 1
            volume.blocks.acknowledge(lbas, number)
        elif refused_untouched(outcome):
            volume.blocks.refuse(lbas, number)
        return outcome

    async def read(self, volume: VolumeUnderTest, lbas: range) -> None:
        """Read and verify blocks, which must be this writer's own to avoid concurrent writes. Raises SessionError."""
        await self.client.session()
        length = len(lbas) * BLOCK
        outcome = await self.client.execute(
            volume.pair.lun, read_cdb(lbas.start, len(lbas)), data_in_length=length, timeout=COMMAND_SECONDS
        )
        if outcome.status != ScsiStatus.GOOD or len(outcome.data_in) != length:
            return
        self._journal.counts["reads checked"] += 1
        for index, lba in enumerate(lbas):
            violation = volume.blocks.wrong(lba, outcome.data_in[index * BLOCK : (index + 1) * BLOCK])
            if violation:
                self._journal.violated(f"{volume.pair.name}, read by {self.client.name}: {violation}")


async def reattach_if_needed(client: Client, state_dir: Path, outcome: ScsiOutcome) -> None:
    """Try to have the host reattached if ``outcome`` shows that a resync has changed the WWID."""
    is_check_condition = outcome.status == ScsiStatus.CHECK_CONDITION
    if is_check_condition and decode_sense(outcome.sense).asc_ascq == AscAscq.LOGICAL_UNIT_NOT_SUPPORTED:
        with suppress(UserError, TimeoutError):
            await asyncio.wait_for(reattach(state_dir, client.name), COMMAND_SECONDS)


def refused_untouched(outcome: ScsiOutcome) -> bool:
    """Return True if the outcome guarantees that the write reached neither replica."""
    if outcome.status == ScsiStatus.RESERVATION_CONFLICT:
        return True
    # WRITE PROTECTED does not count: a write that races with a swap fails with it, but may have been applied locally.
    check_condition = outcome.status == ScsiStatus.CHECK_CONDITION
    return check_condition and decode_sense(outcome.sense).sense_key == SenseKey.UNIT_ATTENTION


class Writer:
    """One host's load on one data volume. The two sites' writers own alternate 16-block extents."""

    def __init__(
        self, site: str, initiator: Initiator, volume: VolumeUnderTest, journal: Journal, random: Random
    ) -> None:
        self.site = site
        self._journal = journal
        self.initiator = initiator
        self._volume = volume
        self._random = random
        units = volume.pair.size_bytes * 3 // 4 // BLOCK // _UNIT_BLOCKS  # qemu-img uses the last quarter
        self._units = range(SITES.index(site), units, len(SITES))

    async def run(self, stop: asyncio.Event) -> None:
        """Read and write until ``stop`` is set. The command in flight is completed first."""
        while not stop.is_set():
            await self._volume.gate.wait()
            with self._volume:
                try:
                    served = await self._one()
                except SessionError as error:
                    self._journal.note(self.initiator.client.name, self._volume.pair.name, "fails:", error)
                    served = False
            # Back off after a failure: the S-VOL rejects writes, and a fault may persist.
            await asyncio.sleep(0 if served else _BACK_OFF_SECONDS * self._random.uniform(0.5, 2))

    async def _one(self) -> bool:
        random = self._random
        first = random.choice(self._units) * _UNIT_BLOCKS
        begin = random.randrange(_UNIT_BLOCKS)
        lbas = range(first + begin, first + random.randint(begin + 1, _UNIT_BLOCKS))
        if random.random() < _READS:
            await self.initiator.read(self._volume, lbas)
            return True
        return (await self.initiator.write(self._volume, lbas)).status == ScsiStatus.GOOD
