"""Mutants for active/active pairs. The module ``mutants`` describes the mechanism."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from math import inf
from typing import Any

from storage_model.nexus import ITNexus
from storage_model.pair import request as pair_request
from storage_model.pair import tiebreak as agreed
from storage_model.pair.record import PairEpoch, PairRecord, PairSettings, Restart
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairRole, PairState, PairVerb
from storage_model.protocol.forward_frames import ForwardedOutcome
from storage_model.protocol.link_frames import Answer, Frame, FrameType
from storage_model.reservations.persistent import PersistentReservation, ReservationChange
from storage_model.reservations.request import PrOutRequest
from target.replication.control import requests
from target.replication.control.control import PairControl
from target.replication.control.group import PairGroup
from target.replication.control.reservations import PairReservations
from target.replication.control.restart import fence_after_restart
from target.replication.control.votes import Votes
from target.replication.data_path.confirmed_reads import ConfirmedReads
from target.replication.data_path.forwarded_commands import CommandForwarder
from target.replication.data_path.in_doubt_writes import AwaitedWrite, AwaitedWrites, LocalWrites
from target.replication.failover import tiebreak
from target.replication.failover.forced_takeover import ForcedTakeover
from target.replication.failover.self_fencing import SelfFencing
from target.replication.failover.tiebreak import Tiebreak
from target.replication.link.heartbeat import Heartbeat
from target.replication.replica import peer_requests, record_changes
from target.replication.replica.dirty_regions import DirtyRegions
from target.replication.replica.replica import Replica
from target.replication.replica.replica_group import ReplicaGroup
from target.replication.replica.save_state import CleanFlag
from target.replication.witness.registers import WitnessRegisters
from target.scsi import forwarding
from target.scsi.unit.block_range_lock import BlockRange, BlockRangeLock
from target.scsi.unit.task import ScsiTask
from tests.campaigns.model_check import array_machine
from tests.campaigns.model_check.active_active_array import ActiveActiveArray
from tests.campaigns.model_check.array_machine import SERIALS
from tests.campaigns.model_check.marked_array import MarkedArray
from tests.campaigns.model_check.mutant import Mutant, Patches
from tests.campaigns.model_check.scope import SCOPES
from tests.support.witness_stores import FORGED, PlainSigner

type _Source = Callable[[int, int], Awaitable[Any]]


def _goes_on_without_asking() -> Patches:
    async def named(self: ActiveActiveArray, register: str, serial: str) -> str | None:
        return serial

    return [(ActiveActiveArray, "set_if_absent", named)]


def _date_renewed_without_proof() -> Patches:
    async def renew(task: ScsiTask, pair: PairControl, ping: object) -> None:
        task.peer_heartbeat = pair.peer_heartbeat

    return [(forwarding, "_renew_date", renew)]


def _queued_writes_overtake() -> Patches:
    async def acquire(self: BlockRangeLock, first: int, end: int) -> BlockRange:
        return self.acquire_shared_nowait(first, end)

    return [(BlockRangeLock, "acquire_exclusive", acquire)]


def _arbiter_moves_along() -> Patches:
    original = pair_request._configure_epoch

    def configure(base: PairEpoch, settings: PairSettings, *, is_active_active: bool) -> PairEpoch:
        value = original(base, settings, is_active_active=is_active_active)
        return replace(value, arbiter=base.arbiter, is_joining=False)

    return [(pair_request, "_configure_epoch", configure)]


def _silence_is_consent() -> Patches:
    original = ActiveActiveArray.set_if_absent

    async def named(self: ActiveActiveArray, register: str, serial: str) -> str | None:
        name = await original(self, register, serial)
        return serial if name is None and self.replica.role is PairRole.P_VOL else name

    return [(ActiveActiveArray, "set_if_absent", named)]


def _silence_is_refusal() -> Patches:
    original = ActiveActiveArray.set_if_absent

    async def named(self: ActiveActiveArray, register: str, serial: str) -> str | None:
        return await original(self, register, serial) or SERIALS[1 - self.site]

    return [(ActiveActiveArray, "set_if_absent", named)]


def _only_what_is_decided() -> Patches:
    def arbiters(record: PairRecord) -> dict[str, PairEpoch]:
        return {record.committed.arbiter: record.committed} if record.committed.arbiter else {}

    return [(agreed, "possible_arbiters", arbiters)]


def _renewal_is_ignored() -> Patches:
    original = PairReservations._evaluate

    def evaluate(self: PairReservations, request: PrOutRequest) -> ReservationChange | None:
        return original(self, replace(request, tag=self.record.committed.number))

    return [(PairReservations, "_evaluate", evaluate)]


def _owner_is_passed_over() -> Patches:
    def reserve(self: PersistentReservation, nexus: ITNexus) -> ReservationChange:
        return ReservationChange(replace(self, holder=nexus))

    return [(PersistentReservation, "scsi2_reserve", reserve)]


def _reads_unconfirmed() -> Patches:
    def ask_about(self: ConfirmedReads, extents: object, heard: Callable[[Frame], None]) -> None:
        heard(Frame(FrameType.ANSWER, flags=Answer.DONE))

    return [(ConfirmedReads, "_queue_confirm", ask_about)]


def _confirmed_before_the_read() -> Patches:
    original = ConfirmedReads.read

    async def read(self: ConfirmedReads, source: _Source, offset: int, length: int) -> Any:
        async def nothing(offset: int, length: int) -> bytes:
            return b"nothing"

        confirmed = await original(self, nothing, offset, length)
        return confirmed and await source(offset, length)

    return [(ConfirmedReads, "read", read)]


def _forwarded_twice() -> Patches:
    async def was_executed(self: AwaitedWrites, write: AwaitedWrite) -> bool:
        return False

    return [(AwaitedWrites, "was_executed", was_executed)]


def _written_but_refused() -> Patches:
    async def write_once(self: LocalWrites, task: Any, offset_bytes: int, write: Any, can_repeat: Any) -> None:
        await write()

    return [(LocalWrites, "write_once", write_once)]


def _gate_held_while_forwarding() -> Patches:
    original = CommandForwarder.forward_write

    async def forward_write(self: CommandForwarder, *write: Any, **how: Any) -> ForwardedOutcome:
        await self._replica.host_gate.enter()
        try:
            return await original(self, *write, **how)
        finally:
            self._replica.host_gate.leave()

    return [(CommandForwarder, "forward_write", forward_write)]


def _marks_are_not_merged() -> Patches:
    async def merge(self: DirtyRegions, bits: bytes, *, is_coarse: bool = False) -> None:
        return

    return [(DirtyRegions, "merge", merge)]


def forget_power_loss() -> Patches:
    async def fence(replicas: ReplicaGroup, restart: Restart) -> None:
        await fence_after_restart(replicas, Restart.RESTARTED)

    return [(array_machine, "fence_after_restart", fence)]


def _clean_flag_stays_set() -> Patches:
    async def clear(self: CleanFlag) -> None:
        self.may_be_set = False

    return [(CleanFlag, "clear", clear)]


def _marks_do_not_count() -> Patches:
    async def named(self: WitnessRegisters, register: str, value: str) -> str | None:
        return (await self._store.create_guarded(register, value, "", ""))[1].text

    return [(WitnessRegisters, "set_if_absent", named)]


def _last_mark_may_be_missing() -> Patches:
    original = WitnessRegisters.set_if_absent

    async def named(self: WitnessRegisters, register: str, value: str) -> str | None:
        if name := await original(self, register, value):
            return name
        expected = f"{self._max_counter - 1}/0"
        return (await self._store.create_guarded(self._key(register), value, self._counter_key, expected))[1].text

    return [(WitnessRegisters, "set_if_absent", named)]


def _own_rollback_is_ignored() -> Patches:
    return [*_marks_do_not_count(), (WitnessRegisters, "_record_own_rollback", _does_nothing)]


def _signatures_are_ignored() -> Patches:
    return [(PlainSigner, "verify", lambda self, key, value, identities: value.removeprefix(FORGED))]


def _rollback_is_only_adopted() -> Patches:
    async def on_rolled_back(self: MarkedArray) -> bool:
        return True

    return [(MarkedArray, "on_rolled_back", on_rolled_back)]


def _lease_from_the_answer() -> Patches:
    def answered(self: Heartbeat, number: int) -> None:
        if number:
            self._lease_start = self._clock()

    return [(Heartbeat, "on_ack", answered)]


def _promises_are_forgotten() -> Patches:
    original = Heartbeat.__init__

    def start(self: Heartbeat, clock: Callable[[], float]) -> None:
        original(self, clock)
        self._granted_at = float("-inf")

    return [(Heartbeat, "__init__", start)]


def _reads_data_in_flight() -> Patches:
    original = ConfirmedReads.read

    async def read(self: ConfirmedReads, source: _Source, offset: int, length: int) -> Any:
        data = await source(offset, length)
        return data if self.is_covered_by_lease([]) else await original(self, source, offset, length)

    return [(ConfirmedReads, "read", read)]


def _confirmed_in_another_epoch() -> Patches:
    original = ConfirmedReads.read

    async def read(self: ConfirmedReads, source: _Source, offset: int, length: int) -> Any:
        data = await source(offset, length)
        return await original(self, lambda *_: asyncio.sleep(0, data), offset, length)

    return [(ConfirmedReads, "read", read)]


def _s_vol_is_armed_first() -> Patches:
    honest_epoch = pair_request.next_epoch
    honest_save = record_changes.save_copy_done

    def next_epoch(record: PairRecord, request: PairRequest, **others: Any) -> PairEpoch:
        value = honest_epoch(record, request, **others)
        return replace(value, arbiter=value.arbiter or f"{value.epoch}c")

    async def save_mirroring(replica: Replica, epoch: int) -> bool:
        if replica.role is PairRole.P_VOL and not await peer_requests._request_ack(
            replica, replica.make_frame(FrameType.STATE, 0, PairState.PAIR)
        ):
            return False
        return await honest_save(replica, epoch)

    return [(requests, "next_epoch", next_epoch), (record_changes, "save_copy_done", save_mirroring)]


def _read_then_put() -> Patches:
    async def named(self: ActiveActiveArray, register: str, serial: str) -> str | None:
        found = await self.ask(register, serial, "no such key", "so that nothing is put")
        if found is None or found.value:
            return None if found is None else found.value
        return serial if await self.ask(register, serial) else None

    return [(ActiveActiveArray, "set_if_absent", named)]


def _name_is_not_buried() -> Patches:
    original = Tiebreak._resolve_with_peer

    async def over(self: Tiebreak, armed: list[Replica], reason: str) -> bool:
        return not armed[0].peer.is_suspended or await original(self, armed, reason)

    return [(Tiebreak, "_resolve_with_peer", over)]


def _asks_in_doubt() -> Patches:
    def registers_to_win(record: PairRecord, serial: str) -> tuple[str, ...] | None:
        registers = agreed.registers_to_win(record, serial)
        return tuple(agreed.possible_arbiters(record)) if registers is None and record.prepared else registers

    return [(tiebreak, "registers_to_win", registers_to_win)]


def _builds_on_what_is_decided() -> Patches:
    def alone_epoch(record: PairRecord, serial: str, other: str, number: int) -> PairEpoch:
        return agreed.make_standalone_epoch(replace(record, prepared=None), serial, other, record.committed.epoch + 1)

    return [(tiebreak, "make_standalone_epoch", alone_epoch)]


def _loser_keeps_its_owner() -> Patches:
    async def adopt(self: PairReservations, encoded: bytes, epoch: int) -> None:
        pass

    return [(PairReservations, "adopt", adopt)]


def _swap_passes_through_copy() -> Patches:
    original = pair_request.next_epoch

    def next_epoch(record: PairRecord, request: PairRequest, **others: Any) -> PairEpoch:
        is_swap = pair_request.is_swap_in_pair(record, request)
        return original(replace(record, state=PairState.PSUS) if is_swap else record, request, **others)

    return [(requests, "next_epoch", next_epoch)]


def _p_vol_keeps_the_wwid() -> Patches:
    def make_delete_epoch(record: PairRecord, number: int, serials: object) -> PairEpoch:
        return PairEpoch(number, wwid=record.committed.wwid, wwid_holder=record.committed.p_serial)

    return [(pair_request, "make_delete_epoch", make_delete_epoch)]


def _force_changes_one_pair() -> Patches:
    original = requests.Requests._make_change

    def make_change(self: requests.Requests, replica: Replica, request: PairRequest, *others: Any) -> Any:
        change = original(self, replica, request, *others)
        return replace(change, scope={replica.identity.name: replica}) if request.verb is PairVerb.TAKEOVER else change

    return [(requests.Requests, "_make_change", make_change)]


async def _does_nothing(*arguments: object, **named: object) -> None:
    pass


ACTIVE_ACTIVE = (
    Mutant("goes-on-without-asking", "an array takes over without winning the tiebreak", SCOPES["active-active-link"],
            _goes_on_without_asking, "S1"),
    Mutant("silence-is-consent", "the P-VOL's array takes over if the witness does not reply",
            SCOPES["active-active-blind"], _silence_is_consent, "S1"),
    Mutant("silence-is-refusal", "an array self-fences if a witness request times out",
            SCOPES["active-active-unheard"], _silence_is_refusal, "S3"),
    Mutant("only-what-is-decided", "the tiebreak uses only the committed arbiter and ignores the prepared one",
            SCOPES["active-active-sight"], _only_what_is_decided, "S4"),
    Mutant("register-used-again", "the same register is used for every partition", SCOPES["active-active-again"],
            lambda: [(ActiveActiveArray, "new_register", lambda self: "register")], "S3"),
    Mutant("old-answer-counts", "a witness reply is used although the arrays have reconnected since the request",
            SCOPES["active-active-link"], lambda: [(Tiebreak, "_is_unchanged", lambda *_: True)], "S4"),
    Mutant("reserve-is-local", "an active/active RESERVE holds at one array only", SCOPES["active-active-race"],
            lambda: [(PairControl, "replicates_reserve", False)], "S5"),
    Mutant("renewal-ignored", "a reset releases the quorum volume although its owner has renewed since",
            SCOPES["active-active-challenge"], _renewal_is_ignored, "S5"),
    Mutant("owner-passed-over", "the later RESERVE wins as well", SCOPES["active-active-race"], _owner_is_passed_over,
            "S5"),
    Mutant("reads-unconfirmed", "a read is served without confirmation from the peer", SCOPES["active-active-write"],
            _reads_unconfirmed, "S2"),
    Mutant("confirmed-before-read", "the peer confirms a read before the disk read instead of after it",
            SCOPES["active-active-forward"], _confirmed_before_the_read, "S2"),
    Mutant("forwarded-twice", "BUSY for a forwarded command that was executed", SCOPES["active-active-compare"],
            _forwarded_twice, "S2"),
    Mutant("written-but-refused", "NOT READY for a command that has written", SCOPES["active-active-compare-a"],
            _written_but_refused, "S2"),
    Mutant("gate-held", "a forwarded command holds the S-VOL's write gate", SCOPES["active-active-forward"],
            _gate_held_while_forwarding, "S4"),
    Mutant("survivors-marks-only", "only the survivor's dirty regions are copied", SCOPES["active-active-crash"],
            _marks_are_not_merged, "S4"),
    Mutant("power-loss-forgotten", "an array that lost power counts as up to date", SCOPES["active-active-power"],
            forget_power_loss, "S2"),
    Mutant("clean-flag-stays-set", "a replica still counts as clean after a write", SCOPES["active-active-clean"],
            _clean_flag_stays_set, "S2"),
    Mutant("late-write-counts", "a forwarded write is applied regardless of its age", SCOPES["active-active-detour"],
            lambda: [(Heartbeat, "is_fresh", lambda *_: True)], "S2"),
    Mutant("younger-each-time", "a write rejected as too old counts as new when it is forwarded again",
            SCOPES["active-active-plain"], lambda: [(PairControl, "peer_heartbeat", None)], "S2"),
    Mutant("queue-time-is-free", "a write that has waited for the link counts as new, without a ping of its host",
            SCOPES["active-active-full-link"], _date_renewed_without_proof, "S2"),
    Mutant("queued-write-overtaken", "a write that waits for the link is overtaken by its own retry",
            SCOPES["active-active-full-link"], _queued_writes_overtake, "S2"),
    Mutant("restored-witness-counts", "a witness that was restored from a backup is trusted",
            SCOPES["active-active-witness-restored"], _marks_do_not_count, "S1"),
    Mutant("last-mark-missing", "a witness that lost its latest counter is trusted",
            SCOPES["active-active-witness-restored"], _last_mark_may_be_missing, "S1"),
    Mutant("restored-array-counts", "a restored array runs the tiebreak on an obsolete register",
            SCOPES["active-active-restored"], _own_rollback_is_ignored, "S1"),
    Mutant("rollback-only-adopted", "a restored array adopts its later counter, but does not mark its replica",
            SCOPES["active-active-restored"], _rollback_is_only_adopted, "S1"),
    Mutant("claims-not-restored", "the winner leaves a register empty that the witness has lost",
            SCOPES["active-active-witness-rewound"], lambda: [(WitnessRegisters, "_restore_claims", _does_nothing)],
            "S1"),
    Mutant("returning-array-hurries", "a restarted array claims a register at its first poll",
            SCOPES["active-active-witness-rewound"], lambda: [(WitnessRegisters, "_must_wait_for_winner", False)],
            "S1"),
    Mutant("forgery-counts", "a record at the witness needs no signature", SCOPES["active-active-witness-forges"],
            _signatures_are_ignored, "S4"),
    Mutant("retired-while-connected", "an array believes its retirement although the link is up",
            SCOPES["active-active-witness-replays"], lambda: [(MarkedArray, "is_linked", False)], "S4"),
    Mutant("promise-broken", "the tiebreak ignores a granted lease", SCOPES["active-active-lease"],
            lambda: [(Heartbeat, "has_granted_lease", False)], "S6"),
    Mutant("lease-from-the-answer", "a lease starts at the heartbeat's acknowledgement", SCOPES["active-active-lease"],
            _lease_from_the_answer, "S6"),
    Mutant("promises-forgotten", "a restarted array ignores the leases it granted", SCOPES["active-active-lease-crash"],
            _promises_are_forgotten, "S6"),
    Mutant("lease-ended-by-a-timer", "a lease lasts until the array detects the link loss",
            SCOPES["active-active-lease"],
            lambda: [(Heartbeat, "has_lease", property(lambda self: self._lease_start > -inf))], "S6"),
    Mutant("reads-what-is-under-way", "the P-VOL returns data that the S-VOL has not received yet",
            SCOPES["active-active-lease-read"], _reads_data_in_flight, "S2"),
    Mutant("confirmed-in-another-epoch", "data read during a partition is confirmed after the resync",
            SCOPES["active-active-slow-read"], _confirmed_in_another_epoch, "S2"),
    Mutant("s-vol-armed-first", "after a copy, the S-VOL becomes failover-ready before the P-VOL",
            SCOPES["active-active-flapping"], _s_vol_is_armed_first, "S1"),
    Mutant("read-then-put", "a register is read and then set, not atomically", SCOPES["active-active-link"],
            _read_then_put, "S1"),
    Mutant("name-not-buried", "a register stays the arbiter after a tiebreak that a reconnect interrupted",
            SCOPES["active-active-twice"], _name_is_not_buried, "S3"),
    Mutant("asks-in-doubt", "an array runs the tiebreak although its prepared epoch forbids a takeover",
            SCOPES["active-active-swap-blind"], _asks_in_doubt, "S1"),
    Mutant("builds-on-what-is-decided", "a takeover ignores the prepared epoch", SCOPES["active-active-sight"],
            _builds_on_what_is_decided, "I1"),
    Mutant("loser-keeps-its-owner", "the loser adopts the winner's epoch but keeps its own owner",
            SCOPES["active-active-owner"], _loser_keeps_its_owner, "S5"),
    Mutant("old-proposal-waits", "an obsolete proposal waits for the locks of an array that has become the leader",
            SCOPES["active-active-crossed"], lambda: [(Votes, "_is_obsolete", lambda *_: False)], "S4"),
    Mutant("swap-through-copy", "a planned takeover leaves PAIR, and so loses the arbiter",
            SCOPES["planned-swap-crash"], _swap_passes_through_copy, "S3"),
    Mutant("unsaved-promise", "an array that cannot save its suspension stays connected and confirms it",
            SCOPES["bad-saves-cut"], lambda: [(SelfFencing, "_isolate", lambda *_: None)], "S8"),
    Mutant("loser-keeps-the-wwid", "a forced delete leaves the WWID to a P-VOL that has lost the tiebreak",
            SCOPES["forced-delete"], _p_vol_keeps_the_wwid, "W1"),
    Mutant("force-changes-one-pair", "a forced takeover changes only one pair of an active/active group",
            SCOPES["forced-group"], _force_changes_one_pair, "S4"),
    Mutant("force-unpublished", "a forced takeover is not recorded at the witness", SCOPES["forced-takeover"],
            lambda: [(ForcedTakeover, "_publish", _does_nothing)], "W2"),
    Mutant("stop-without-handover", "a planned stop leaves the P-VOL at the stopped array",
            SCOPES["planned-stop-blind"], lambda: [(PairGroup, "hand_over", _does_nothing)], "S7"),
    Mutant("arbiter-moves-along", "a pair takes the arbiter of its old group to the new one", SCOPES["regroup-cut"],
            _arbiter_moves_along, "I9"),
)  # fmt: skip
