"""The return of the fence to the former winner, after a claim whose RESERVE has failed. [C]

A claim can commit after the shim's deadline. Its host then gets RESERVATION CONFLICT, but is the winner. The fence goes
back only if no host can have noticed that: the claimant has changed nothing, and no change by the former winner was
refused or aborted. Each LU tracks that in memory (``WriteFence.former``), so after a restart the fence stays.

The peer cannot veto a prepared epoch. Both arrays therefore decide before the release of the withdrawn claim:

1. The claimant's array, which is the leader, checks its LUs and *seals* them, which fences the claimant too.
2. The peer checks its LUs, and lets the former winner write.
3. The leader checks again, and does the same. The epoch of the release then names the former winner.

Until then, the return is only in memory, and any other change of the pair or a new connection undoes it. That is safe,
because the claimant has never had GOOD, and cannot get it for that epoch any more.
"""

import logging
from asyncio import Lock
from dataclasses import dataclass

from storage_model.pair.record import MIRRORED_STATES, PairRefused
from storage_model.pair.states import Refusal
from storage_model.protocol.hello_frames import FENCE_VERSION
from storage_model.protocol.link_frames import Answer, Frame, FrameType, ReadyFlag
from target.replication.link.interface import LinkDown
from target.replication.replica import quorum_state
from target.replication.replica.replica import Replica

log = logging.getLogger("pairvol.pair")


@dataclass(frozen=True, slots=True)
class _Claim:
    """A claim that would take the fence from ``former``. It ``is_alone`` if the peer cannot learn of it."""

    former: str
    is_alone: bool


class FenceReturn:
    """Both arrays' parts in the return of one quorum disk's fence. Hosts are given by their initiator names."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._claims: dict[str, _Claim] = {}
        """The claims of local hosts that are not known to have got GOOD."""
        self._returning_epoch: int | None = None
        self._lock = Lock()

    def on_claim(self, claimant: str) -> None:
        """Note a claim by a host that is not the owner."""
        former = self._replica.record.committed.sole_writer
        self._claims.pop(claimant, None)
        if former not in ("", claimant):
            self._claims[claimant] = _Claim(former, self._is_alone)

    def confirm(self, owner: str) -> None:
        """Let ``owner`` keep the fence, because its RESERVE has got GOOD, or may get it now."""
        self._claims.pop(owner, None)

    def check_can_renew(self) -> None:
        """Raise PairRefused if either array may already let the former winner write."""
        if self._returning_epoch == self._replica.record.committed.epoch:
            raise PairRefused(Refusal.BUSY, "the failed RESERVE of this host is being undone")

    async def try_return(self, claimant: str) -> None:
        """Return the fence if that is allowed. Call this before the release of the withdrawn claim of ``claimant``."""
        replica = self._replica
        async with self._lock:  # a concurrent release must not overtake the decision
            if claimant not in self._claims:
                return
            async with replica.change_lock:
                pass  # the commit of the claim may not have ended yet

            claim = self._claims.pop(claimant, None)
            committed = replica.record.committed
            is_withdrawn = committed.owner is not None and committed.owner.nexus in replica.saving.withdrawn_claims
            if claim is None or not is_withdrawn or committed.sole_writer != claimant:
                return

            self._returning_epoch = committed.epoch
            has_returned = await self._decide(claim, committed.epoch)
        if not has_returned:
            log.warning(
                "pair %s: the RESERVE of %s has failed after its claim had committed, and hosts may have noticed;"
                " %s stays fenced until it wins the quorum disk again",
                replica.identity.name,
                claimant,
                claim.former,
            )

    async def _decide(self, claim: _Claim, epoch: int) -> bool:
        replica = self._replica
        if claim.is_alone and self._is_alone:
            return self._return_here(claim.former, epoch)

        can_ask = replica.is_connected and replica.state in MIRRORED_STATES and replica.link.version >= FENCE_VERSION
        if not (can_ask and self._is_unnoticed(claim.former)):
            return False

        units = [each.unit for each in replica.group.list_fenced()]
        request = replica.make_frame(FrameType.READY, flags=ReadyFlag.RETURN_FENCE, payload=claim.former.encode())
        for unit in units:
            unit.seal_fence(is_sealed=True)
        try:
            reply = await replica.link.request(request)
        except LinkDown:
            return False
        finally:
            for unit in units:
                unit.seal_fence(is_sealed=False)
        return (
            reply.flags == Answer.DONE and replica.state in MIRRORED_STATES and self._return_here(claim.former, epoch)
        )

    async def handle_request(self, frame: Frame) -> Frame:
        """Take step 2 for the peer, and return the reply."""
        replica = self._replica
        async with replica.change_lock:
            pass  # the peer has committed the claim first

        former = bytes(frame.payload).decode(errors="replace")
        is_in_sync = replica.is_connected and replica.state in MIRRORED_STATES
        has_returned = is_in_sync and self._return_here(former, frame.epoch)
        return Frame(FrameType.ANSWER, flags=Answer.DONE if has_returned else Answer.REFUSED)

    @property
    def _is_alone(self) -> bool:
        return quorum_state.can_arbitrate_alone(self._replica) and not self._replica.is_connected

    def _is_unnoticed(self, former: str) -> bool:
        group = self._replica.group
        is_sole_disk = self._replica.identity.is_won_by_claim and group.has_sole_quorum_disk
        return is_sole_disk and bool(former) and all(each.unit.former_winner == former for each in group.list_fenced())

    def _return_here(self, former: str, epoch: int) -> bool:
        """Let ``former`` write at this array, if the claim of ``epoch`` is unnoticed here. Return True if so."""
        replica = self._replica
        if replica.record.committed.epoch != epoch or not self._is_unnoticed(former):
            return False
        replica.owner.return_fence(former, replica.record)
        replica.group.update_fence()
        return True
