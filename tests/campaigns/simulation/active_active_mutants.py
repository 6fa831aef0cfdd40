"""Simulator mutants for active/active pairs. Each omits one safeguard."""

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
from storage_model.protocol.link_frames import Answer, Frame, FrameType, WriteFlag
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
from tests.campaigns.simulation.features import Change, Schedule
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.mutant import DirectedTest, Method, Mutant, Search


def named_without_asking(original: Method) -> Method:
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


def _fua_data_zeroed(original: Method) -> Method:
    def lookup_writes(self: Any, frame: Frame) -> Any:
        writes = original(self, frame)
        if not frame.flags & WriteFlag.FUA:
            return writes
        return [(offset, bytes(len(data))) for offset, data in writes]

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
    def build_pair_status(replica: Any, of_group: Any = None) -> Any:
        status = original(replica, of_group)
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


ACTIVE_ACTIVE_MUTANTS = {
    "goes-on-without-asking": Mutant(
        (WitnessRegisters, "set_if_absent", named_without_asking),
        caught_by=DirectedTest(
            "tests/unit/replication/witness/test_registers.py",
            "test_register_keeps_the_first_value",
            "assert values == [ARRAYS[0]] * 3",
        ),
    ),
    "power-loss-forgotten": Mutant(
        (MetadataStore, "has_lost_power", _power_never_lost),
        caught_by=DirectedTest(
            "tests/unit/state/test_metadata_store.py",
            "test_only_another_boot_without_a_clean_shutdown_is_a_power_loss",
            'assert store.has_lost_power("second")',
        ),
    ),
    "register-used-again": Mutant(
        (WitnessRegisters, "new_register", _one_register_for_ever),
        caught_by=DirectedTest(
            "tests/unit/replication/witness/test_registers.py",
            "test_each_new_register_has_a_new_name",
            "assert registers.new_register() != registers.new_register()",
        ),
    ),
    "told-without-an-answer": Mutant(
        (ForwardedWrites, "_on_reply", _acknowledged_when_sent),
        caught_by=Search(Invariant.LINEARIZABILITY, lambda run: run.is_active_active),
    ),
    "failed-state-directory-ignored": Mutant(
        (SelfFencing, "_isolate", _does_nothing),
        caught_by=Search(
            Invariant.AVAILABILITY, lambda run: run.is_active_active and run.schedule is Schedule.PERSISTENT
        ),
    ),
    "unsaved-suspension-confirmed": Mutant(
        (LinkTransport, "set_offline", _link_dropped_late),
        caught_by=DirectedTest(
            "tests/unit/replication/link/test_transport.py",
            "test_link_is_down_as_soon_as_the_array_is_offline",
            "assert not a.transport.is_up",
        ),
    ),
    "lost-record-ignored": Mutant(
        (record_changes, "save_record_lost", _returns_at_once),
        caught_by=DirectedTest(
            "tests/unit/replication/control/test_first_contact.py",
            "test_volume_with_a_lost_record_is_a_copy_source_only_by_force",
            "assert await refusal(pair.b.do(PairVerb.CREATE)) is Refusal.RECORD_LOST",
        ),
    ),
    "stale-replica-keeps-wwid": Mutant(
        (target.replication.control.requests, "_forced_epoch", _deleting_array_keeps_wwid),
        caught_by=DirectedTest(
            "tests/unit/replication/failover/test_forced_operations.py",
            "test_forced_delete_at_the_loser_leaves_the_wwid_to_the_winner",
            "assert pair.a.replica.wwid != WWID",
        ),
    ),
    "conflict-from-stale-replica": Mutant(
        (PairControl, "confirm_rejection", _returns_at_once),
        caught_by=Search(
            Invariant.NO_FALSE_REJECTION,
            lambda run: run.is_active_active and run.fencing and run.schedule is Schedule.PERSISTENT,
        ),
    ),
    "link-not-scheduled": Mutant(
        (LinkScheduler, "set_window", _does_nothing),
        caught_by=Search(Invariant.FAIR_LINK, lambda run: run.schedule is Schedule.FULL_LINK),
    ),
    "hole-at-one-replica-skipped": Mutant(
        (PrimaryVolume, "_select_peer_holes", _peer_holes_ignored),
        caught_by=Search(Invariant.DISCARD, lambda run: run.has_discards),
    ),
    "tiebreak-per-pair": Mutant(
        (PartitionClaims, "set_if_absent", _one_request_per_register),
        caught_by=DirectedTest(
            "tests/unit/replication/failover/test_partition_claims.py",
            "test_array_that_wins_one_pair_has_won_the_others_before_it_loses_the_witness",
            "assert not failover_state.is_standalone(second.b.replica)",
        ),
    ),
    "no-handover-at-stop": Mutant(
        (PairGroup, "hand_over", _returns_at_once),
        caught_by=DirectedTest(
            "tests/unit/replication/failover/test_handover.py",
            "test_peer_continues_after_planned_stop_without_the_witness",
            "assert staying.replica.record.committed.p_serial == staying.replica.identity.serial",
        ),
    ),
    "quorum-owner-survives-reset": Mutant(
        (ReserveHolder, "on_reset", _returns_at_once),
        caught_by=DirectedTest(
            "tests/unit/replication/failover/test_active_active_quorum.py",
            "test_owner_keeps_the_volume_only_if_it_renews_after_a_reset",
            "assert timers",
        ),
    ),
    "protected-without-witness": Mutant(
        (target.replication.control.control, "build_pair_status", _protected_if_arbiter_is_witness),
        caught_by=DirectedTest(
            "tests/unit/replication/failover/test_protection.py",
            "test_status_of_a_disconnected_pair_is_not_protected",
            "assert status.protection is not Protection.PROTECTED",
        ),
    ),
    "kept-fua-write-loses-its-data": Mutant(
        (ForwardedWrites, "lookup_writes", _fua_data_zeroed),
        caught_by=Search(Invariant.POINT_IN_TIME, lambda run: run.is_active_active),
    ),
    "fast-path-ignores-reservation": Mutant(
        (Admission, "admits", _reservation_not_checked),
        caught_by=Search(Invariant.RESERVATION_ENFORCED, lambda run: run.is_active_active and run.fencing),
    ),
    "added-range-not-copied": Mutant(
        (Growth, "_copy_next_extents", _added_range_not_copied),
        caught_by=Search(Invariant.EQUAL_REPLICAS, lambda run: run.is_active_active and run.change is Change.GROWTH),
    ),
    "new-pair-is-member-at-once": Mutant(
        (storage_model.pair.request, "_create_epoch", _member_from_the_start),
        caught_by=Search(Invariant.RECOVERY, lambda run: run.change is Change.JOIN_GROUP and not run.regroups_in_place),
    ),
    "leaving-pair-stops-its-group": Mutant(
        (SettingsChange, "_switch_group", _whole_group_stopped),
        caught_by=Search(Invariant.AVAILABILITY, lambda run: run.change is Change.LEAVE_GROUP),
    ),
    "forged-record-believed": Mutant(
        (SigningKey, "verify", _signature_not_checked),
        caught_by=DirectedTest(
            "tests/unit/replication/witness/test_signing_key.py",
            "test_false_record_is_rejected",
            'assert OWN.verify("key", value, ARRAYS) is None',
        ),
    ),
    "new-witness-not-verified": Mutant(
        (WitnessBinding, "is_verified", _always_verified),
        caught_by=DirectedTest(
            "tests/unit/replication/witness/test_binding.py",
            "test_new_witness_is_used_once_both_arrays_have_it_although_the_old_one_is_gone",
            'assert not await world.settle() and "endpoints have changed"',
        ),
    ),
}
