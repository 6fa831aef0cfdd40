"""Mutants of the rules by which an active/passive quorum disk arms itself."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from storage_model.nexus import ITNexus
from storage_model.pair import request as pair_request
from storage_model.pair.record import MIRRORED_STATES, PairEpoch, PairRecord
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairState, PairVerb
from storage_model.pair.timeouts import QUORUM_DEFENCE_SECONDS
from target.replication.control import arming, requests
from target.replication.control.arming import Arming
from target.replication.control.control import PairControl
from target.replication.control.quorum_owner import QuorumOwner
from target.replication.control.requests import Requests
from target.scsi.peer_commands import ActiveNexuses
from tests.campaigns.model_check.mutant import Mutant, Patches
from tests.campaigns.model_check.scope import SCOPES


def _without(owner: type, method: str) -> Callable[[], Patches]:
    return lambda: [(owner, method, lambda *arguments: None)]


def _before(method: str, step: Callable[[Arming], None]) -> Callable[[], Patches]:
    """Return the patch that takes ``step`` before each call of a method of ``Arming``."""
    original = getattr(Arming, method)

    def patched(self: Arming) -> None:
        step(self)
        original(self)

    return lambda: [(Arming, method, patched)]


def _should_arm_after(verb: PairVerb, *, value: bool) -> Callable[[], Patches]:
    original = pair_request._should_arm

    def should_arm(record: PairRecord, request: PairRequest) -> bool:
        return value if request.verb is verb else original(record, request)

    return lambda: [(pair_request, "_should_arm", should_arm)]


def _reset_is_ignored() -> Patches:
    async def ignore(*arguments: object) -> None:
        pass

    return [(PairControl, "replicate_unit_change", ignore)]


def _overlook_the_win(self: Arming) -> None:
    self._owner = self._replica.record.committed.owner


def _won_epoch_is_forgotten() -> Patches:
    original = Arming._end_challenge

    def end_challenge(self: Arming) -> None:
        original(self)
        self._won_epoch = 0

    return [(Arming, "_end_challenge", end_challenge)]


def _end_challenge_in_copy(self: Arming) -> None:
    if self._replica.state is PairState.COPY:
        self._end_challenge()


def _arms_in_copy() -> Patches:
    def is_due(self: Arming) -> bool:
        replica = self._replica
        is_wanted = self._has_expired and not replica.record.committed.should_arm
        return is_wanted and replica.is_leader and replica.is_connected and replica.state in MIRRORED_STATES

    return [(Arming, "is_due", property(is_due))]


def _arming_splits() -> Patches:
    keeps_mirroring = pair_request._keeps_mirroring
    return [
        (pair_request, "_split_epoch", lambda base, record, request: base),
        (pair_request, "_keeps_mirroring", lambda request: keeps_mirroring(request) and not request.should_arm),
    ]


def _split_is_unconditional() -> Patches:
    original = Requests.request

    async def request(self: Requests, addressed: str, asked: PairRequest, precondition: Any = None) -> int:
        return await original(self, addressed, asked, None if asked.should_arm else precondition)

    return [(Requests, "request", request)]


def _renews_during_the_split() -> Patches:
    def keeps_ownership(record: PairRecord, request: PairRequest, coming: PairEpoch | None) -> bool:
        return pair_request.keeps_ownership(record, request, coming and replace(coming, should_arm=False))

    return [(requests, "keeps_ownership", keeps_ownership)]


def _short_silence() -> Patches:
    async def become_overdue(self: Arming, epoch: int) -> None:
        await self._replica.copy.throttle.sleep(QUORUM_DEFENCE_SECONDS / 2)
        self._overdue_epoch = epoch
        self.update()

    return [(Arming, "_become_overdue", become_overdue)]


def _challenge_if_overdue(self: Arming) -> None:
    if self._overdue_epoch == self._replica.record.committed.epoch:
        self._start_timer()


def _carry_silence_over(self: Arming) -> None:
    if self._overdue_epoch is not None:
        self._overdue_epoch = self._replica.record.committed.epoch


def _carry_silence_to_winner() -> Patches:
    """A win also begins a new epoch, so this mutant must omit both safeguards."""
    original = Arming.update

    def update(self: Arming) -> None:
        committed = self._replica.record.committed
        was_overdue = self._overdue_epoch is not None
        has_new_owner = committed.owner != self._owner
        original(self)
        if has_new_owner and was_overdue:
            self._overdue_epoch = committed.epoch

    return [(Arming, "update", update)]


def _each_reserve_is_paced() -> Patches:
    original = QuorumOwner.on_reserve

    async def on_reserve(self: QuorumOwner, nexus: ITNexus, *, is_paced: bool) -> None:
        await original(self, nexus, is_paced=True)

    return [(QuorumOwner, "on_reserve", on_reserve)]


ARMING = tuple(
    Mutant(name, about, SCOPES[f"arm-{scope}"], patches, invariant)
    for name, about, scope, patches, invariant in (
        ("release-does-not-arm", "a RELEASE during a copy leaves the disk in sync", "release",
         _should_arm_after(PairVerb.RELEASE, value=False), "A1"),
        ("resync-disarms", "a disk without an owner stays in sync after a link loss", "release",
         _should_arm_after(PairVerb.RECOVER, value=False), "A1"),
        ("takeover-disarms", "a takeover without an owner leaves the disk in sync", "takeover",
         lambda: [(pair_request, "_is_in_service", lambda record, request: record.committed.should_arm)], "A1"),
        ("armed-after-win", "the disk is armed straight after a win", "race",
         _should_arm_after(PairVerb.RESYNC, value=True), "A3"),
        ("reset-ignored", "a reset does not challenge the owner", "resets", _reset_is_ignored, "A2"),
        ("reset-not-forwarded", "a reset at the S-VOL's array does not reach the leader", "resets",
         lambda: [(Arming, "_must_forward", False)], "A2"),
        ("session-end-ignored", "the end of the owner's session starts no timer", "session",
         _without(PairControl, "on_nexus_lost"), "A2"),
        ("restart-ignored", "a restart starts no timer", "restart", _without(QuorumOwner, "on_restart"), "A2"),
        ("short-defence", "the disk is armed after half of the time", "resets",
         lambda: [(arming, "QUORUM_DEFENCE_SECONDS", QUORUM_DEFENCE_SECONDS / 2)], "A3"),
        ("reset-extends-timer", "each reset restarts the timer", "resets",
         _before("_start_timer", Arming._end_challenge), "A2"),
        ("timer-survives-renewal", "a renewal does not cancel the timer", "defence", _without(Arming, "on_renewed"),
         "A3"),
        ("timer-survives-win", "a win does not cancel the timer", "late-reset", _before("update", _overlook_the_win),
         "A3"),
        ("challenge-of-old-epoch", "a reset from before the win challenges the winner", "late-reset",
         _won_epoch_is_forgotten, "A3"),
        ("resync-ends-challenge", "a link loss and its resync cancel the timer", "cut",
         _before("update", _end_challenge_in_copy), "A2"),
        ("armed-in-copy", "the disk is armed while its replicas differ", "cut", _arms_in_copy, "A4"),
        ("armed-not-mirrored", "arming stops the mirroring of the disk", "resets", _arming_splits, "A6"),
        ("split-ignores-renewal", "a split that is not prepared yet continues after a renewal", "defence",
         _split_is_unconditional, "A3"),
        ("renewal-ignores-split", "a renewal gets GOOD while the split commits", "defence", _renews_during_the_split,
         "A3"),
        ("armed-but-reserved", "the owner's local reservation outlasts the challenge", "resets",
         _without(ActiveNexuses, "drop_reservation"), "A2"),
        ("challenger-excludes-owner", "a challenger's undecided RESERVE blocks the owner", "one-site",
         _without(ActiveNexuses, "set_quorum_owner"), "A5"),
        ("silence-ignored", "a paced renewal counts as a plain one", "paced", _without(Arming, "count_silence"), "A7"),
        ("short-silence", "a paced owner is overdue after half of the time", "paced", _short_silence, "A3"),
        ("silence-arms", "the silence arms the disk without a challenge", "paced",
         _before("update", _challenge_if_overdue), "A3"),
        ("plain-is-paced", "a plain renewal starts the silence", "paced", _each_reserve_is_paced, "A3"),
        ("silence-survives-reserve", "a later RESERVE does not end the silence", "paced",
         _without(Arming, "end_silence"), "A3"),
        ("silence-survives-epoch", "the silence outlasts a link loss and its resync", "paced-cut",
         _before("update", _carry_silence_over), "A3"),
        ("silence-survives-win", "the former owner's silence counts against the winner", "paced-winner",
         _carry_silence_to_winner, "A3"),
    )
)  # fmt: skip
