"""Simulated operator that splits, resyncs and swaps pairs under load, and then returns every pair to PAIR."""

import asyncio
from random import Random

from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.pair_client import PairCommandFailed, send_pair_control
from storage_model.pair.states import PairRole, PairState, Refusal
from storage_model.protocol.pair_cdb import PairControlOut, PairOption, PairOut
from storage_model.protocol.pair_status import PairStatus, StatusFlag
from storage_model.standards.scsi_sense import SenseKey
from target.testing.harness.waiting import wait_until
from tests.chaos.pairs.cluster_hosts import OwnershipRecorder
from tests.chaos.pairs.journal import Journal
from tests.chaos.pairs.ownership_history import Answer, Request
from tests.chaos.pairs.stage import Stage
from tests.chaos.pairs.volumes import QUORUM, SITES, VOLUMES, PairedVolume
from tests.chaos.pairs.writers import VolumeUnderTest

_SECONDS = 5.0
_REPAIR_SECONDS = 30.0
_THINK_SECONDS = 0.1
_SPLIT_WRITABLE = 0.25
_GOOD = {PairRole.P_VOL: PairOption.GOOD_P_VOL, PairRole.S_VOL: PairOption.GOOD_S_VOL}


def _is_repaired(status: PairStatus) -> bool:
    """Return True in PAIR, or for an armed quorum disk whose replicas are equal."""
    is_equal = status.role is PairRole.S_VOL or not status.differing_bytes
    is_agreed = StatusFlag.LINK_UP in status.flags and StatusFlag.IN_DOUBT not in status.flags
    return status.state is PairState.PAIR or (status.is_armed and is_equal and is_agreed)


class Operator:
    """Operator with its own session to each array."""

    def __init__(
        self,
        stage: Stage,
        volumes: dict[str, VolumeUnderTest],
        recorder: OwnershipRecorder,
        journal: Journal,
    ) -> None:
        self._stage = stage
        self._volumes = volumes
        self._recorder = recorder
        self._journal = journal

    async def until_in_sync(self) -> None:
        """Wait for the initial copies, and until the quorum disk is armed. Raises PairvolError."""

        async def are_ready() -> bool:
            sites = self._stage.sites.values()
            are_in_sync = [_is_repaired(await site.status(volume)) for site in sites for volume in VOLUMES]
            are_armed = [(await site.status(QUORUM)).is_armed for site in sites]
            return all(are_in_sync) and all(are_armed)

        await wait_until(are_ready, within=_REPAIR_SECONDS, what="new pairs in sync, and the quorum disk armed")

    # ------------------------------------------------------------------------------------------------- disturbances

    async def arm(self) -> None:
        """Try to split the quorum pair, so that the next RESERVE races (patent figure 10)."""
        await self._try(SITES[0], QUORUM, PairControlOut(PairOut.SPLIT))

    async def run(self, stop: asyncio.Event, random: Random) -> None:
        """Split, resync and swap pairs at random until ``stop`` is set."""
        while not stop.is_set():
            volume = random.choice(VOLUMES)
            site = random.choice(SITES)
            draws = random.random(), random.random()
            try:
                await self._disturb(volume, site, *draws)
            except SessionError as error:
                self._journal.note("operator fails:", error)
            await asyncio.sleep(_THINK_SECONDS * random.uniform(0.2, 1.8))

    async def _disturb(self, volume: PairedVolume, site: str, chance: float, writable: float) -> None:
        status = await self._stage.sites[site].status(volume)
        tortured = self._volumes[volume.name]
        if status.state in (PairState.PAIR, PairState.COPY):
            if volume is QUORUM or writable > _SPLIT_WRITABLE:
                await self._try(site, volume, PairControlOut(PairOut.SPLIT))
            elif not tortured.blocks.diverged:
                # Treat the replicas as diverged from now on, even if the command fails.
                tortured.blocks.split_for_writes()
                if await self._try(site, volume, PairControlOut(PairOut.SPLIT, PairOption.S_VOL_WRITABLE)):
                    tortured.blocks.is_split()
        elif status.state is PairState.PSUS and not tortured.blocks.diverged and chance < 0.8:
            verb = PairOut.RESYNC if status.role is PairRole.P_VOL else PairOut.SWAP_RESYNC
            await self._try(site, volume, PairControlOut(verb))

    async def _try(self, site: str, volume: PairedVolume, command: PairControlOut) -> bool:
        try:
            await self._ask(site, volume, command)
        except SessionError as error:
            self._journal.note("operator fails:", volume.name, command.service_action.name, error)
            return False
        return True

    async def _ask(self, site: str, volume: PairedVolume, command: PairControlOut) -> None:
        """Send a pair command, and record quorum pair splits and resyncs. Raises PairRefused or SessionError."""
        self._journal.note("operator at", site, volume.name, command.service_action.name, repr(command.options))
        verb = command.service_action
        self._journal.counts[f"operator {verb.name.replace('_', ' ').lower()}"] += 1
        request = {PairOut.SPLIT: Request.SPLIT, PairOut.RESYNC: Request.RESYNC, PairOut.SWAP_RESYNC: Request.RESYNC}
        port = self._stage.sites[site].operator
        if volume is not QUORUM or verb not in request:
            await send_pair_control(port, volume.lun, command, b"", _SECONDS)
            return
        await port.session()
        number = self._recorder.begin(request[verb], "operator")
        answer = Answer.UNKNOWN
        try:
            await send_pair_control(port, volume.lun, command, b"", _SECONDS)
            answer = Answer.DONE
        except PairCommandFailed as refused:
            if refused.sense is not None and refused.sense.sense_key == SenseKey.ILLEGAL_REQUEST:
                answer = Answer.REFUSED
            raise
        finally:
            self._recorder.end(number, request[verb], "operator", answer)

    # ------------------------------------------------------------------------------------------------------ repairs

    async def repair(self, random: Random, *, disk_failed: bool) -> None:
        """Return every data pair to PAIR at both arrays. Raises WaitTimeout."""
        for volume in VOLUMES:
            if volume is not QUORUM:
                await self.repair_one(volume, random, disk_failed=disk_failed)

    async def repair_one(self, volume: PairedVolume, random: Random, *, disk_failed: bool) -> None:
        """Return one pair to PAIR. Writers are paused only if the replicas have diverged.

        A pair in PSUE must recover automatically unless a disk has failed.
        """
        tortured = self._volumes[volume.name]
        if tortured.blocks.diverged:
            await tortured.shut()
        try:
            await wait_until(
                lambda: self._step(volume, random, disk_failed=disk_failed),
                within=_REPAIR_SECONDS,
                what=f"{volume.name} brought to PAIR",
                retry_on=(SessionError,),
            )
            if tortured.blocks.diverged:
                tortured.blocks.reunited()
        finally:
            tortured.gate.set()

    async def _step(self, volume: PairedVolume, random: Random, *, disk_failed: bool) -> bool:
        """Return True if both replicas are in sync; otherwise start a resync if needed. Raises SessionError."""
        statuses = {name: await site.status(volume) for name, site in self._stage.sites.items()}
        if all(map(_is_repaired, statuses.values())):
            return True
        site = random.choice(SITES)
        status = statuses[site]
        if status.state is PairState.PSUE and disk_failed:
            await self._recover(site, volume, status)
        elif status.state is PairState.PSUS:
            await self._resync(site, volume, status, random)
        return False

    async def _recover(self, site: str, volume: PairedVolume, status: PairStatus) -> None:
        """Resync from the P-VOL, or from the S-VOL if the array rejects the P-VOL as inconsistent."""
        for good in (PairRole.P_VOL, PairRole.S_VOL):
            try:
                await self._name(site, volume, PairOut.RESYNC, status, good)
                return
            except PairCommandFailed as refused:
                if refused.refusal is not Refusal.INCONSISTENT:
                    raise

    async def _resync(self, site: str, volume: PairedVolume, status: PairStatus, random: Random) -> None:
        verb = PairOut.RESYNC if status.role is PairRole.P_VOL else PairOut.SWAP_RESYNC
        if volume is QUORUM and verb is PairOut.SWAP_RESYNC:
            return  # an owned quorum pair cannot be swapped
        if self._volumes[volume.name].blocks.diverged:
            await self._name(site, volume, verb, status, random.choice((PairRole.P_VOL, PairRole.S_VOL)))
        else:
            await self._ask(site, volume, PairControlOut(verb))

    async def _name(self, site: str, volume: PairedVolume, verb: PairOut, status: PairStatus, good: PairRole) -> None:
        """Resync from the replica that has role ``good`` in ``status``, provided that the epoch is unchanged."""
        blocks = self._volumes[volume.name].blocks
        if blocks.diverged:
            loser = site if good is not status.role else next(name for name in SITES if name != site)
            blocks.discard({host.number for host in self._stage.hosts if host.site == loser})
        await self._ask(site, volume, PairControlOut(verb, _GOOD[good], expected_epoch=status.epoch))
