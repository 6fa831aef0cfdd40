"""Simulator mutants for active/active pairs. Each omits one safeguard, and the simulator must catch it."""

import asyncio
import random
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import storage_model.pair.request
import target.array.reload
import target.replication.control.control
import target.replication.control.requests
import target.replication.data_path.status_report
from storage_model.pair.protection import Protection
from storage_model.pair.states import Arbiter, PairState
from storage_model.protocol.link_frames import Answer, Frame, FrameType
from target.replication.control.control import PairControl
from target.replication.control.group import PairGroup
from target.replication.control.growth import Growth
from target.replication.control.scsi2_reserve import ReserveHolder
from target.replication.control.settings_change import SettingsChange
from target.replication.data_path.forwarded_writes import ForwardedWrites
from target.replication.data_path.p_vol import PrimaryVolume
from target.replication.failover.self_fencing import SelfFencing
from target.replication.failover.tiebreak import PartitionClaims
from target.replication.link.scheduler import LinkScheduler
from target.replication.link.transport import LinkTransport
from target.replication.replica import record_changes
from target.replication.witness.registers import WitnessBinding, WitnessRegisters
from target.replication.witness.signing_key import SigningKey
from target.scsi.admission import Admission
from target.scsi.unit.task import PEER_NEXUS
from target.state.metadata_store import MetadataStore

Method = Callable[..., Any]
Patch = tuple[Any, str, Callable[[Any], Any]]


def _named_without_asking(original: Method) -> Method:
    async def named(self: Any, register: str, serial: str) -> str | None:
        return serial

    return named


def _power_never_lost(original: Method) -> Method:
    return lambda self, boot: original(self, boot) and False


def _one_register_for_ever(original: Method) -> Method:
    return lambda self: "register"


def _acknowledged_when_sent(original: Method) -> Method:
    def heard(self: Any, number: int, reply: Any) -> None:
        original(self, number, Frame(FrameType.ANSWER, flags=Answer.DONE))

    return heard


def _fua_write_not_applied(original: Method) -> Method:
    def lookup_writes(self: Any, frame: Frame) -> Any:
        writes = original(self, frame)
        return writes[:0] if frame.flags else writes

    return lookup_writes


def _does_nothing(original: Method) -> Method:
    return lambda *arguments: None


def _returns_at_once(original: Method) -> Method:
    async def skip(*arguments: Any, **named: Any) -> bool:
        return True

    return skip


def _link_dropped_late(original: Method) -> Method:
    return lambda self, reason: asyncio.get_running_loop().call_later(4.0, original, self, reason)


def _deleting_array_keeps_wwid(original: Method) -> Method:
    def forced_epoch(replica: Any, value: Any) -> Any:
        epoch = original(replica, value)
        return replace(epoch, wwid_holder=replica.identity.serial) if epoch.state is PairState.SMPL else epoch

    return forced_epoch


def _one_request_per_register(original: Method) -> Method:
    async def set_if_absent(self: Any, register: str, value: str) -> Any:
        await asyncio.sleep(0.001 * random.random())
        return await self._witness.set_if_absent(register, value)

    return set_if_absent


def _protected_if_arbiter_is_witness(original: Method) -> Method:
    def build_pair_status(replica: Any) -> Any:
        status = original(replica)
        return replace(status, protection=Protection.PROTECTED) if status.arbiter is Arbiter.WITNESS else status

    return build_pair_status


def _reservation_not_checked(original: Method) -> Method:
    return lambda self, lu, nexus, row: original(self, lu, PEER_NEXUS if lu.reservation.is_reserved else nexus, row)


def _added_range_not_copied(original: Method) -> Method:
    async def skip(self: Any, size_bytes: int) -> None:
        self.copied_to = size_bytes

    return skip


def _member_from_the_start(original: Method) -> Method:
    return lambda *arguments: replace(original(*arguments), is_joining=False)


def _whole_group_stopped(original: Callable[[SettingsChange], None]) -> Callable[[SettingsChange], None]:
    def switch_group(self: SettingsChange) -> None:
        old = self.group
        original(self)
        self._pair.tasks.add(asyncio.create_task(old.stop()))

    return switch_group


def _signature_not_checked(original: Method) -> Method:
    return lambda self, key, value, identities: value.rpartition(" ")[0]


def _peer_holes_ignored(original: Method) -> Method:
    async def select(self: Any, pieces: Any) -> Any:
        await original(self, pieces)
        return pieces

    return select


def _always_verified(original: property) -> property:
    return property(lambda self: True)


ACTIVE_ACTIVE_MUTANTS: dict[str, tuple[Patch, ...]] = {
    "goes-on-without-asking": ((WitnessRegisters, "set_if_absent", _named_without_asking),),
    "power-loss-forgotten": ((MetadataStore, "has_lost_power", _power_never_lost),),
    "register-used-again": ((WitnessRegisters, "new_register", _one_register_for_ever),),
    "told-without-an-answer": ((ForwardedWrites, "_on_reply", _acknowledged_when_sent),),
    "failed-state-directory-ignored": ((SelfFencing, "_isolate", _does_nothing),),
    "unsaved-suspension-confirmed": ((LinkTransport, "set_offline", _link_dropped_late),),
    "lost-record-ignored": ((record_changes, "save_record_lost", _returns_at_once),),
    "stale-replica-keeps-wwid": ((target.replication.control.requests, "_forced_epoch", _deleting_array_keeps_wwid),),
    "conflict-from-stale-replica": ((PairControl, "confirm_rejection", _returns_at_once),),
    "link-not-scheduled": ((LinkScheduler, "set_window", _does_nothing),),
    "hole-at-one-replica-skipped": ((PrimaryVolume, "_select_peer_holes", _peer_holes_ignored),),
    "tiebreak-per-pair": ((PartitionClaims, "set_if_absent", _one_request_per_register),),
    "no-handover-at-stop": ((PairGroup, "hand_over", _returns_at_once),),
    "quorum-owner-survives-reset": ((ReserveHolder, "on_reset", _returns_at_once),),
    "protected-without-witness": (
        (target.replication.control.control, "build_pair_status", _protected_if_arbiter_is_witness),
    ),
    "kept-fua-write-not-applied": ((ForwardedWrites, "lookup_writes", _fua_write_not_applied),),
    "fast-path-ignores-reservation": ((Admission, "admits", _reservation_not_checked),),
    "added-range-not-copied": ((Growth, "_copy_next_extents", _added_range_not_copied),),
    "new-pair-is-member-at-once": ((storage_model.pair.request, "_create_epoch", _member_from_the_start),),
    "leaving-pair-stops-its-group": ((SettingsChange, "_switch_group", _whole_group_stopped),),
    "forged-record-believed": ((SigningKey, "verify", _signature_not_checked),),
    "new-witness-not-verified": ((WitnessBinding, "is_verified", _always_verified),),
}
"""Patches by mutant name: (owner, attribute, function that turns the original into the faulty version)."""
