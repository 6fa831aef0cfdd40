"""The composition root: builds one array out of its configuration, starts it and stops it. [IO]"""

import asyncio
import logging
import os
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from storage_model.address import format_address
from storage_model.differential_bitmap import DifferentialBitmap
from storage_model.errors import UserError
from storage_model.nexus import ITNexus
from storage_model.pair import PairRecord
from storage_model.pair_state import PairRole, PairState
from storage_model.protocol.array_report import ArrayReport
from storage_model.volume import Volume, VolumeError
from target.array_report import report
from target.configuration.access_rules import load_access_rules
from target.configuration.array_name import draw_serial, iscsi_name, serial_of_place
from target.configuration.config import ArrayConfig, serial_from
from target.configuration.link_security import load_link_security
from target.configuration.load_witness import load_witness
from target.configuration.pair_terms import (
    KnownPair,
    PairTerms,
    check_configuration,
    check_sizes,
    first_new_region,
    is_foreign,
)
from target.configuration.pairs import PairConfig, consistency_groups
from target.configuration.portals import every_group
from target.configuration.reload import (
    PairChanges,
    changed_copy_rates,
    checked_growth,
    pair_changes,
    state_changes,
    volume_changes,
)
from target.configuration.volume_files import base_directory, check_none_forgotten, with_known_paths
from target.configuration.volumes import VolumeConfig
from target.iscsi.access import AccessControl
from target.iscsi.events import TargetDescription
from target.iscsi.portal import IscsiPortal
from target.link.background_tasks import all_of
from target.media import Media, Medium, hangs, identity_of, lasting_identity, set_paired, stored_bytes
from target.other_array import OtherArray
from target.pairs.group import PairGroup
from target.pairs.pair_control import PairControl
from target.pairs.reservations import PairReservations
from target.remote_copy.copy_pace import CopyPace
from target.remote_copy.dirty_regions import RegionMarks
from target.remote_copy.half import PairHalf, PairIdentity
from target.remote_copy.pair_report import status_of
from target.remote_copy.paired_volume import PairedVolume
from target.scsi.device_server import DeviceServer
from target.scsi.logical_unit import LogicalUnit, UnitIdentity
from target.scsi.present_nexuses import PresentNexuses
from target.scsi.unit_of_pair import UnitOfPair
from target.scsi.unit_reservation import UnitReservation
from target.state.known_disks import check_disks, keep_disk, of_this_volume
from target.state.known_units_notes import KnownUnitsNotes
from target.state.media_at_rest import MediaAtRest
from target.state.medium_operations import MediumOperations
from target.state.metadata_store import MetadataStore, ReservationNotes
from target.state.served_files import ServedFiles
from target.state.state_directory import StateDirectory
from target.volumes.bitmap_file import BitmapFile
from target.volumes.closing import close_volumes, flush_all
from target.volumes.file_volume import FileVolume
from target.volumes.volume_identity import kept_identity

if TYPE_CHECKING:
    from target.event_bus import EventBus

log = logging.getLogger("pairvol.array")

REMOVAL_TIMEOUT = 5.0  # seconds that the commands of a volume that goes have to end by themselves
LAST_FLUSH_TIMEOUT = 2.0  # seconds that the other array waits for what the disks here have to say at the end
FIRST_FLUSH_TIMEOUT = 2.0  # seconds that a start after a crash waits for the same, before it goes on beside it
RECONNECTION_SECONDS = 20.0
"""For which hosts retry what the fence level stops without the link: they give a command 30 s."""

T = TypeVar("T")


def _pace(bytes_per_second: int) -> CopyPace:
    return CopyPace(bytes_per_second, time.monotonic, asyncio.sleep)


async def _within(task: "asyncio.Task[T]", seconds: float) -> T:
    """Wait for the task, not longer than so many seconds; the task itself goes on. Raises TimeoutError.

    Not by ``wait_for``: from Python 3.12 on that needs a current task, and a command begins without one.
    """
    shielded = asyncio.shield(task)
    try:
        if not shielded.done():
            await asyncio.wait([shielded], timeout=seconds)
        if not shielded.done():
            raise TimeoutError
        return shielded.result()
    finally:
        shielded.cancel()


def _may_be_bad(half: PairHalf) -> bool:
    """True until it is known whether this half has lost what it acknowledged before a crash, and the other one has."""
    volume = half.volume
    return half.state is PairState.PSUE and isinstance(volume, FileVolume) and volume.first_flush_due


class Array:
    """One storage array: volumes, pairs, the link to the other array, and the iSCSI portals.

    ``start`` opens everything and raises UserError; ``stop`` closes everything. ``urls`` lists the LUNs once started,
    ``other`` is what it knows of the array with the other halves.
    """

    def __init__(self, config: ArrayConfig) -> None:
        self._config = config
        self._state: StateDirectory | None = None
        self._state_dir = Path(config.state_dir) if config.state_dir is not None else None
        self.units: dict[int, LogicalUnit] = {}  # by LUN
        self._volumes: dict[str, Medium] = {}
        self._media = Media()
        self._bitmaps: dict[str, BitmapFile] = {}
        self._changing: frozenset[str] = frozenset()
        """Names the pairs that a reload is changing: they are busy, and none of them is created meanwhile."""
        self._store: MetadataStore | None = None
        self._known_units: KnownUnitsNotes | None = None
        self.other: OtherArray | None = None
        self._events: EventBus | None = None
        self._server = DeviceServer(self.units)
        groups = every_group(config.portals, config.portal_groups)
        self._server.port_groups.replace({group.tag: group.access_state for group in groups})
        self.portal: IscsiPortal | None = None
        self._access = AccessControl(random_bytes=os.urandom)
        self._pace = _pace(config.copy_rate)
        self._known_pairs: Mapping[str, KnownPair] = {}
        self._at_rest: MediaAtRest | None = None
        self._changed_at_rest: frozenset[str] = frozenset()
        self.urls: list[str] = []

    async def start(self) -> None:
        """Volumes first, the portals last: nobody is served by half an array."""
        config = self._config
        try:
            access = load_access_rules(config.access, config.discovery)  # before a file is made
            self._access.rules, self._access.discovery = access
            security = None if config.remote_copy is None else load_link_security(config.remote_copy)
            self._open_state()
            config = self._config  # which has a name now
            self._server.target_iqn = config.iqn
            self._server.fault_timer = asyncio.get_running_loop().call_later if config.allow_faults else None
            assert self._store is not None
            self._known_pairs = self._store.load_known_pairs()
            check_configuration(config, self._known_pairs)  # before a file is touched
            if config.broker is not None:
                from target.event_bus import EventBus  # its library takes a sixth of the start of an array

                self._events = EventBus(config.broker, config.serial)
                self._events.start()
            pairs = {pair.volume: pair for pair in config.pairs}
            if config.remote_copy is not None and security is not None:
                ports = self._server.port_groups, self._server.other_port_groups
                witness = None if config.witness is None else load_witness(config.witness, config.remote_copy.peer.host)
                self.other = OtherArray(config.serial, config.remote_copy, self._store, security, *ports, witness)
            self._at_rest = MediaAtRest(self._store)
            self._changed_at_rest = await self._at_rest.find_changed(self._paired_files())
            for volume in config.volumes:
                await self._add_unit(volume, pairs.get(volume.name))
            check_disks(self._volumes.values(), self._store)
            await self._files.keep(config.volumes)
            await self._at_rest.forget()
            check_sizes(config, {name: volume.size_bytes for name, volume in self._volumes.items()})
            await self._start_pairs(config.pairs)
            await self._flush_inherited()
            if self.other is not None:
                await self.other.start()
            for unit in self.units.values():
                self._operations.resume(unit)
            await self._start_portals()
        except BaseException:
            await self.stop()
            raise

    def _open_state(self) -> None:
        """The array has its name from here on, and its state directory for itself."""
        config, path = self._config, self._state_dir
        if path is not None:
            self._state = StateDirectory(path)
            check_none_forgotten(config)
        serial = config.serial or (serial_from(config.iqn) if config.iqn else "")
        if not serial:
            portals = [each for group in every_group(config.portals, config.portal_groups) for each in group.portals]
            serial = serial_of_place(portals) if path is None else draw_serial()
        # A number that nobody has given is only for an array that has none yet.
        self._store = MetadataStore(path and path / "metadata.sqlite", serial, given=bool(config.serial))
        serial = self._store.serial
        self._config = replace(config, serial=serial, iqn=config.iqn or iscsi_name(serial))
        self._operations = MediumOperations(self._store, config.background_rate)
        self._files = ServedFiles(self._store, base_directory(config))

    async def _add_unit(self, config: VolumeConfig, pair: PairConfig | None) -> None:
        assert self._store is not None
        if pair is not None:
            self._check_not_lost(config, pair, self._store.load_pair(pair.name))
        volume = self._volumes[config.name] = await self._open_volume(config, self._config)
        medium = identity_of(volume)
        unit = self.units[config.lun] = self._make_unit(config, volume, medium)
        if pair is not None:
            if unit.reservation.persistent.registrations:
                log.warning(
                    "volume %s: the persistent reservations that it had by itself do not hold while it belongs to a"
                    " pair",
                    config.name,
                )
            self._join(unit, config, pair)
        self._attach(unit, config, medium)

    def _attach(self, unit: LogicalUnit, config: VolumeConfig, medium: str) -> None:
        """The last step before it serves. ``medium`` is the identity of the volume."""
        self._operations.attach(unit, config.name, medium, config.file or config.remote)
        self._media.attach(unit, self._volumes[config.name], self._server)

    def _make_unit(self, config: VolumeConfig, stored: Medium, medium: str) -> LogicalUnit:
        """Without a pair. ``medium`` is the identity of the volume."""
        assert self._store is not None
        # What is in memory, or without a state directory, is not kept, and an initiator that wants it kept is told so.
        kept = lasting_identity(stored) and self._state_dir is not None
        notes = ReservationNotes(self._store, medium)
        unit = LogicalUnit(
            config.lun,
            self._media.served(config.name, stored, encrypted=config.encrypted),
            UnitIdentity(self._store.disk_of(medium)),
            reservation_store=notes if kept else None,
            write_protected=config.write_protected,
            removable=config.removable,
            thin=config.thin,
            physical_block_length=config.physical_block_length,
        )
        unit.reservation.put_into_force(notes.load())
        return unit

    def _join(self, unit: LogicalUnit, config: VolumeConfig, pair: PairConfig) -> None:
        """The unit's volume is half of a pair from now on."""
        assert self.other is not None
        half, control, reservations = self._make_pair(config, pair, self._volumes[config.name], unit.identity.serial)
        set_paired(half.volume, True)
        unit.pair, unit.identity = control, UnitIdentity(half.disk)
        unit.volume = PairedVolume(half, control.pair.p_vol, control.pair.s_vol)
        half.busy = lambda: unit.operation is not None or _may_be_bad(half) or pair.name in self._changing
        half.access_changed = unit.access_state_changed
        half.disk_changed = lambda: self._server.identity_changed(unit, UnitIdentity(half.disk))
        half.other_paths = lambda: self._server.other_port_groups.beside(self._server.port_groups)
        half.owner.nexuses = PresentNexuses(self._server, unit)
        reservations.attach(UnitReservation(self._server, unit))
        control.attach(UnitOfPair(self._server, unit))
        self.other.add(control)

    def _leave(self, unit: LogicalUnit, pair: PairConfig) -> None:
        """The reverse, when nobody uses its half any more."""
        assert self.other is not None
        volume = self.other.remove(pair.name).half.volume
        set_paired(volume, False)
        unit.pair, unit.volume = None, self._media.served(pair.volume, volume)
        self._bitmaps.pop(pair.name).close()
        if self._events is not None:
            self._events.withdraw(pair.name)

    async def _start_pairs(self, pairs: Iterable[PairConfig]) -> None:
        if self.other is not None:
            await self.other.stretch()
        for pair in pairs:
            assert self.other is not None
            control = self.other.controls[pair.name]
            await control.start()
            self._publish(control.half)

    async def _open_volume(self, config: VolumeConfig, array: ArrayConfig) -> Medium:
        self._files.check(config, self._config.volumes)
        return await self._media.open(config, array)

    def _path(self, file: str) -> Path:
        return base_directory(self._config) / file

    def _paired_files(self) -> dict[str, Path]:
        """By the names of the pairs."""
        files = {volume.name: volume.file for volume in self._config.volumes}
        return {pair.name: self._path(file) for pair in self._config.pairs if (file := files[pair.volume]) is not None}

    def _check_not_lost(self, config: VolumeConfig, pair: PairConfig, record: PairRecord) -> None:
        """A new, empty file in the place of a paired volume would pass for its data."""
        if config.file is not None and record.state is not PairState.SMPL and not self._path(config.file).exists():
            raise UserError(
                f"volume file {self._path(config.file)} is missing, but pair {pair.name} is {record.state.name}:"
                " restore it. If it is lost: pairctl delete --force at the other array, start here with an empty state"
                " directory, create the pair anew from the other side"
            )
        if config.file is not None:
            self._check_whole(self._path(config.file), pair, record)

    def _check_whole(self, path: Path, pair: PairConfig, record: PairRecord) -> None:
        """What a file has lost reads as zeros once somebody has made it longer again: it is not believed then."""
        assert self._store is not None
        was = self._known_pairs.get(pair.name)
        if was is None or not path.is_file():
            return
        size, whole = path.stat().st_size, was.terms.size_bytes
        if not 0 < size < whole or kept_identity(path) not in (None, was.terms.volume):
            return  # an empty one is made anew, with another identity; another pair's is refused for what it is
        if pair.name not in self._changed_at_rest:  # else it is known how the whole one was left
            self._store.keep_terms(pair.name, was.terms, self._doubted(record).turned_back)
        raise UserError(
            f"volume file {path}: it has {size} bytes, but pair {pair.name} was made with {whole}: the rest of its data"
            " is lost. Restore the whole file, or have all of it copied from the other array:"
            f" truncate -s {whole} {path}; it then serves nobody until an operator names the good side"
            " (pairctl status says how)"
        )

    def _make_pair(
        self, config: VolumeConfig, pair: PairConfig, volume: Volume, disk: str
    ) -> tuple[PairHalf, PairControl, PairReservations]:
        remote_copy = self._config.remote_copy
        assert self._store and self._state_dir and self.other and remote_copy
        identity = PairIdentity(
            pair.name,
            pair.group,
            config.name,
            self._config.serial,
            remote_copy.peer_serial,
            config.ldev,
            config.quorum,
            pair.fence,
            disk,
            pair.stretched,
            pair.leased,
        )
        bitmap = DifferentialBitmap(volume.size_bytes)
        file = BitmapFile(self._state_dir / f"{pair.name}.bitmap")
        self._bitmaps[pair.name] = file
        record = of_this_volume(self._store.load_pair(pair.name), self._config.serial, disk)
        record, terms = self._believed(config, pair, volume, record)
        paired = record.state is not PairState.SMPL
        p_vol = record.decided.role_of(self._config.serial) is PairRole.P_VOL
        new_from = first_new_region(self._known_pairs.get(pair.name), terms, p_vol=p_vol)
        if not file.load(bitmap, paired=paired, new_from=new_from) and paired:
            log.warning("pair %s: its bitmap is missing, so every region counts as different", pair.name)
        self._store.keep_terms(pair.name, terms, record.turned_back)  # not before the marks on what is new
        marks = RegionMarks(bitmap, file)
        name = pair.group if pair.group in consistency_groups(self._config.pairs) else ""
        group = self.other.group(name)
        if group is None:
            group = PairGroup(name, self._store, _within, lambda: int(time.time()))
            group.recover_by_itself(asyncio.sleep)
        half = PairHalf(identity, volume, record, marks, group.halves, self.other.link, self._pair_changed)
        half.pace, half.patience = self._pace_of(pair.copy_rate), RECONNECTION_SECONDS
        reservations = PairReservations(half, self._store.load_pair_reservation(pair.name), self._store)
        return half, PairControl(half, group, reservations), reservations

    def _believed(
        self, config: VolumeConfig, pair: PairConfig, volume: Volume, record: PairRecord
    ) -> tuple[PairRecord, PairTerms]:
        """With another file than the pair was made with, its half is as good as one with an earlier state."""
        assert self._store is not None and self._config.remote_copy is not None
        kind = volume.size_bytes, volume.block_length, config.quorum
        identity = lasting_identity(volume)
        terms = PairTerms(identity, config.name, *kind, pair.group, self._config.remote_copy.peer_serial)
        foreign = is_foreign(self._config, pair, terms, self._known_pairs)
        if foreign or pair.name in self._changed_at_rest:
            record = self._doubted(record)
            log.error(
                "pair %s: %s %s: it serves nobody until an operator names the good side (pairctl status says how)",
                pair.name,
                config.remote or self._path(config.file or ""),
                "is another file than it was made with, or a copy"
                if foreign
                else "is not as this array left it, but from a backup, or written by somebody else",
            )
        return record, terms

    def _doubted(self, record: PairRecord) -> PairRecord:
        return replace(record, turned_back=tuple(sorted({*record.turned_back, self._config.serial})))

    def _pace_of(self, copy_rate: int | None) -> CopyPace:
        """None: what all pairs without a rate of their own share."""
        return self._pace if copy_rate is None else _pace(copy_rate)

    async def _start_portals(self) -> None:
        config = self._config
        if self._state_dir is not None and self._store is not None:
            self._known_units = KnownUnitsNotes(self._store, self._server.known_units)
        target = TargetDescription(config.iqn)
        self.portal = IscsiPortal(target, self._server, access=self._access, trace=config.trace)
        self._since, self._server.report = time.time(), self.report
        self._server.transports.append(self.portal)
        groups = every_group(config.portals, config.portal_groups)
        for group in groups:
            self.portal.redirect(group.tag, group.redirect)
            self.portal.advertise(group.tag, group.advertise)
        for group in groups:
            for address in group.portals:
                bound = await self.portal.start(format_address(address), group.tag)
                self.urls += [f"iscsi://{bound}/{config.iqn}/{lun}" for lun in sorted(self.units)]

    def report(self, nexus: ITNexus) -> ArrayReport:
        """What it tells this nexus of itself."""
        assert self.portal is not None
        config, troubles = self._config, () if self.other is None else self.other.troubles()
        return report(config, base_directory(config), self._since, self._server, self.portal, troubles, nexus)

    async def reload(self, config: ArrayConfig) -> None:
        """Take over what may change while the array runs: volumes, pairs, access, copy rates, groups' states.

        Raises UserError when anything else has changed or cannot be had; then all is as before, but for volumes that
        had grown already.
        """
        assert self.portal is not None and self._store is not None
        old = self._config
        config = replace(config, iqn=config.iqn or old.iqn, serial=config.serial or old.serial)
        config = with_known_paths(old, config)
        check_none_forgotten(config)
        self._known_pairs, self._changed_at_rest = self._store.load_known_pairs(), frozenset()
        check_configuration(config, self._known_pairs)
        changes = volume_changes(old, config)
        sizes = {volume.name: self._size_of(volume, config) for volume in changes.kept}
        growing = [volume for volume in changes.kept if sizes[volume.name] != self._volumes[volume.name].size_bytes]
        pairs = pair_changes(old, config, {volume.name for volume in growing})
        access = load_access_rules(config.access, config.discovery)
        opened: dict[str, Medium] = {}
        try:
            for volume in changes.added:
                opened[volume.name] = await self._open_volume(volume, config)
            check_disks((*self._volumes.values(), *opened.values()), self._store)
            check_sizes(config, sizes | {name: volume.size_bytes for name, volume in opened.items()})
            media = {name: identity_of(volume) for name, volume in opened.items()}
            units = {
                volume.name: self._make_unit(volume, opened[volume.name], media[volume.name])
                for volume in changes.added
            }
            units |= {volume.name: self.units[volume.lun] for volume in old.volumes}
            self._volumes |= opened
            await self._change_pairs(config, pairs, units, {volume: sizes[volume.name] for volume in growing})
        except BaseException:
            for name, stored in opened.items():
                self._volumes.pop(name, None)
                await stored.close()
            raise
        for volume in changes.removed:
            await self._remove(volume)
        for volume in changes.added:
            unit = self.units[volume.lun] = units[volume.name]
            self._attach(unit, volume, media[volume.name])
            self._operations.resume(unit)
            self._server.inventory_changed(volume.lun)
            log.info("volume %s is there: LUN %d", volume.name, volume.lun)
        self._access.rules, self._access.discovery = access
        self.portal.renew_access({volume.lun for volume in changes.kept})
        self._server.set_access_states(state_changes(old, config))
        self._pace.bytes_per_second = config.copy_rate
        for name, rate in changed_copy_rates(old, config).items():
            assert self.other is not None
            self.other.controls[name].half.pace = self._pace_of(rate)
        for group in every_group(config.portals, config.portal_groups):
            self.portal.redirect(group.tag, group.redirect)
            self.portal.advertise(group.tag, group.advertise)
        await self._files.keep(config.volumes)

    async def _change_pairs(
        self, new: ArrayConfig, pairs: PairChanges, units: Mapping[str, LogicalUnit], sizes: Mapping[VolumeConfig, int]
    ) -> None:
        """Put the new configuration's pairs in the place of the old ones; in between, volumes grow to ``sizes``.

        ``units`` by the names of their volumes: what hosts ask of them meanwhile they ask again, as their task sets are
        closed. Raises UserError or VolumeError, and then the old pairs are back.
        """
        old = self._config
        changed = {pair.name: units[pair.volume] for pair in (*pairs.removed, *pairs.added)}
        self._changing = frozenset(changed)
        gone: list[PairControl] = []
        joined: Sequence[PairConfig] = ()
        for unit in changed.values():
            unit.tasks.close()
        try:
            await all_of(self._emptied(unit, new.source) for unit in changed.values())
            self._check_idle(pairs, units, new.source)
            if hung := [pair.volume for pair in pairs.removed if hangs(self._volumes[pair.volume])]:
                raise UserError(f"{new.source}: the disk of volume {hung[0]} does not answer: reload again later")
            if self.other is not None:
                gone = [self.other.controls[pair.name] for pair in pairs.removed]
            await all_of(control.retire() for control in gone)
            for pair in pairs.removed:
                self._leave(units[pair.volume], pair)
            try:
                for volume, size in sizes.items():
                    await self._grow(volume, size)
                joined = self._join_all(new, pairs.added, units)
            except BaseException:
                joined = self._take_back(old, pairs.removed, units)
                raise
        finally:
            await self._start_pairs(joined)
            for control in gone:
                if self.other is not None and (successor := self.other.controls.get(control.half.identity.name)):
                    successor.follow(control)
            self._changing = frozenset()
            for unit in changed.values():
                unit.tasks.open()
            if self.other is not None and (gone or joined):
                self.other.offer(changed.keys())

    async def _emptied(self, unit: LogicalUnit, source: str) -> None:
        """The commands that it has now have ended. Raises UserError: they take too long."""
        if not await self._ends(unit):
            raise UserError(
                f"{source}: commands for LUN {unit.lun} are under way that do not end, so that its pair cannot change:"
                " reload again later"
            )

    def _join_all(
        self, config: ArrayConfig, pairs: Sequence[PairConfig], units: Mapping[str, LogicalUnit]
    ) -> Sequence[PairConfig]:
        """``config`` holds from here on. All of its ``pairs`` join, or none. Raises UserError."""
        assert self._store is not None
        self._config, self._known_pairs = config, self._store.load_known_pairs()
        volumes = {volume.name: volume for volume in config.volumes}
        joined: list[PairConfig] = []
        try:
            for pair in pairs:
                self._join(units[pair.volume], volumes[pair.volume], pair)
                joined.append(pair)
        except BaseException:
            for pair in joined:
                self._leave(units[pair.volume], pair)
            raise
        return pairs

    def _take_back(
        self, old: ArrayConfig, pairs: Sequence[PairConfig], units: Mapping[str, LogicalUnit]
    ) -> Sequence[PairConfig]:
        """What cannot be had any more is left out of the configuration, so that the next reload adds it."""
        try:
            return self._join_all(old, pairs, units)
        except UserError as error:
            log.error("pair %s: not there until the next reload: %s", ", ".join(pair.name for pair in pairs), error)
            self._config = replace(old, pairs=tuple(pair for pair in old.pairs if pair not in pairs))
            return ()

    def _check_idle(self, pairs: PairChanges, units: Mapping[str, LogicalUnit], source: str) -> None:
        """Raises UserError for a pair that is not deleted, and for a volume whose hosts would lose something."""
        halves = {half.identity.name: half for half in self._halves()}
        for pair in pairs.removed:
            half = halves[pair.name]
            grows = pair.name in pairs.growing and not half.identity.quorum
            if half.role is not PairRole.SMPL and not grows:
                raise UserError(
                    f"{source}: pair {pair.name}, its group or a quorum volume's size cannot change in"
                    f" {half.state.name}: pairctl delete {pair.name}, reload, and create it anew"
                )
            if half.coming is not None or half.changing.locked() or (half.in_doubt and not grows):
                raise UserError(
                    f"{source}: pair {pair.name} is being created, or it is in doubt whether it was: reload again when"
                    " the arrays have met"
                )
        for pair in (*pairs.removed, *pairs.added):
            if pair.name not in pairs.growing and units[pair.volume].reservation.in_use:
                raise UserError(
                    f"{source}: pair {pair.name} cannot change while hosts have reserved volume {pair.volume} or are"
                    " registered with it"
                )

    def _size_of(self, config: VolumeConfig, new: ArrayConfig) -> int:
        """What the volume has with the new configuration, in bytes. Raises UserError."""
        volume = self._volumes[config.name]
        return checked_growth(config, volume.size_bytes, stored_bytes(volume, config), new.source)

    async def _grow(self, config: VolumeConfig, size_bytes: int) -> None:
        await self._volumes[config.name].grow(size_bytes)
        self.units[config.lun].capacity_changed()
        log.info("volume %s has grown to %d bytes", config.name, size_bytes)

    async def _remove(self, config: VolumeConfig) -> None:
        """Its commands end by themselves, and are answered, or are aborted; then it is closed."""
        unit = self.units.pop(config.lun)
        self._server.inventory_changed(config.lun)
        try:
            if not await self._ends(unit):
                await self._server.abort_all(unit)
            await self._operations.detach(unit)
        except asyncio.CancelledError:  # the array stops: it closes this one as it does the others
            self.units[config.lun] = unit
            raise
        volume = self._volumes.pop(config.name)
        try:
            await volume.close()
        except VolumeError as error:
            log.error("volume %s at its removal: %s", config.name, error)
        self._media.closed(volume)
        log.info("volume %s is gone: LUN %d", config.name, config.lun)

    async def _ends(self, unit: LogicalUnit) -> bool:
        """True when the commands that it has now have ended, False if they take too long."""
        try:
            async with asyncio.timeout(REMOVAL_TIMEOUT):
                await self._server.drained(unit)
        except TimeoutError:
            return False
        return True

    async def stop(self, *, gracefully: bool = False) -> None:
        """Portals first: what was acknowledged is in the volumes when they close.

        ``gracefully``: initiators are asked to log out, and have a second for it.
        """
        if self.portal is not None:
            await self.portal.stop(gracefully=gracefully)
        for unit in self.units.values():
            await self._operations.detach(unit)
        if self.other is not None:
            # While there is a link: should a disk fail now, the other array hears of it.
            await flush_all([half.flush for half in self._halves()], LAST_FLUSH_TIMEOUT)
            stopping = asyncio.create_task(self.other.stop())
            while not stopping.done() and not any(map(hangs, self._volumes.values())):
                await asyncio.wait([stopping], timeout=LAST_FLUSH_TIMEOUT)
            if stopping.done():  # else it ends with what waits for the disk
                stopping.result()
        if self._events is not None:
            await self._events.stop()
        closed = await close_volumes(self._volumes)
        if self._store is not None and closed == self._volumes.keys():
            self._store.ended_well()
        if self._at_rest is not None:
            files, halves = self._paired_files(), (half for half in self._halves() if half.role is not PairRole.SMPL)
            whole = (half.identity.name for half in halves if half.identity.volume_name in closed)
            await self._at_rest.note({name: files[name] for name in whole if name in files})
        for bitmap in self._bitmaps.values():
            bitmap.close()
        if self._known_units is not None:
            await self._known_units.stop()
        if self._store is not None:
            self._store.close()
        if self._state is not None:
            self._state.close()

    async def _flush_inherited(self) -> None:
        """An array that was killed has left writes to the kernel.

        If a disk cannot keep them its half of a pair is bad, and both arrays have to know before it is copied from.
        """
        halves = {half.identity.volume_name: half for half in self._halves()}
        due = [
            halves.get(name, volume).flush
            for name, volume in self._volumes.items()
            if isinstance(volume, FileVolume) and (volume.first_flush_due or volume.has_lost)
        ]
        await flush_all(due, FIRST_FLUSH_TIMEOUT)

    def _halves(self) -> list[PairHalf]:
        return [] if self.other is None else self.other.halves

    def _pair_changed(self, half: PairHalf) -> None:
        keep_disk(half)
        self._publish(half)

    def _publish(self, half: PairHalf) -> None:
        if self._events is not None:
            self._events.publish(status_of(half))
