"""Reconnection of a group: exchange PAIR_STATUS, catch up on missed commits, resolve in-doubt ones. [C]

This is the recovery phase of the two-phase commit in ``target.replication.control.votes``.
"""

import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping

from storage_model.event_marks import STEP
from storage_model.pair.agreement import epoch_to_adopt, in_doubt_proposals, plan_catch_up
from storage_model.pair.record import PairRefused
from storage_model.protocol.hello_frames import AdvertisedPair
from target.replication.control.messages import PeerStatus
from target.replication.control.pair import Pair
from target.replication.control.restart import lift_restart_fence
from target.replication.control.votes import Votes
from target.replication.replica import divergence, record_changes
from target.replication.replica.replica_group import ReplicaGroup

log = logging.getLogger("pairvol.pair")


class Reconnection:
    """The handshake of all pairs of one group. ``group`` is its name."""

    def __init__(
        self,
        group: str,
        pairs: Mapping[str, Pair],
        replicas: ReplicaGroup,
        votes: Votes,
        on_connected: Callable[[], None],
    ) -> None:
        """``on_connected`` is called after a handshake in which both arrays have the same epoch for every pair.

        It runs after the attempt to resolve in-doubt pair changes.
        """
        self._group_name = group
        self._pairs = pairs
        self._replicas = replicas
        self._votes = votes
        self._peer_statuses: dict[str, PeerStatus] = {}
        self._on_connected = on_connected

    def discard_statuses(self) -> None:
        """Discard the unfinished batch of statuses from an earlier connection."""
        self._peer_statuses.clear()

    def on_link_up(self, advertised: Mapping[str, AdvertisedPair], names: Collection[str]) -> None:
        """Start the handshakes of the pairs ``names``, given all pairs that the peer advertises.

        The members of a group are the pairs that fail over together, so no pair connects if the peer lacks a member.
        Any other pair (unpaired, joining or leaving) may be configured at one array only.
        """
        for name in names:
            # Discard a status that the peer sent earlier, unless the pair is a member. A reload may interrupt a batch
            # of statuses, and the members must still be reconciled together.
            if not self._replicas[name].is_member:
                self._peer_statuses.pop(name, None)
            peer_pair = advertised.get(name)
            handshake = self._pairs[name].handshake
            handshake.on_link_up(peer_pair if handshake.is_counterpart(peer_pair) else None)

        unmatched = [name for name in names if self._pairs[name].handshake.peer_pair is None]
        is_blocked = any(self._replicas[name].is_member for name in unmatched)
        missing = [name for name in unmatched if not self._pairs[name].handshake.reject_reason]
        if missing:
            is_in_other_group = any(name in advertised for name in missing)
            log.log(
                logging.WARNING if is_blocked or is_in_other_group else logging.INFO,
                "pair %s: not configured at %s, or offline there; %s disconnected until both arrays serve it in"
                " the same consistency group",
                ", ".join(missing),
                self._replicas.sites.peer,
                f"all pairs of group {self._group_name} stay" if is_blocked and len(names) > 1 else "it stays",
                extra=STEP,
            )

        if is_blocked:
            for name in names:
                self._pairs[name].handshake.peer_pair = None
        self.send_status(names)

    def send_status(self, names: Collection[str]) -> None:
        """Send one batch of PAIR_STATUS frames, for those of the pairs ``names`` that the peer has advertised.

        A pair that the peer may have in another group gets a batch of its own.
        """
        pairs = [pair for name, pair in self._pairs.items() if name in names and pair.handshake.peer_pair is not None]
        for pair in [pair for pair in pairs if pair.handshake.may_differ_in_group]:
            pairs.remove(pair)
            pair.handshake.send_status(0)
        pairs.sort(key=lambda pair: pair.replica.is_member)  # the peer may just have removed any other pair
        for number, pair in enumerate(pairs, 1):
            pair.handshake.send_status(len(pairs) - number)

    async def handle_status(self, name: str, status: PeerStatus, *, is_last: bool) -> None:
        """Store the peer's status of pair ``name``, and reconcile the pairs of a batch once its last one arrives."""
        self._peer_statuses[name] = status
        if not is_last:
            return

        statuses = self._peer_statuses
        self._peer_statuses = {}
        pairs = {name: pair for name, pair in self._pairs.items() if name in statuses}
        pairs = {name: pair for name, pair in pairs.items() if pair.handshake.peer_pair is not None}
        async with self._replicas.lock_and_quiesce(pairs):
            pairs = self._without_removed(pairs)
            has_same_epochs = bool(pairs) and await self._reconcile(pairs, {name: statuses[name] for name in pairs})

        # This waits for the peer, so it must not hold the locks of pairs that the peer leads.
        await self._resolve_in_doubt(pairs)
        for pair in self._without_removed(pairs).values():
            pair.update_quorum()
            pair.start_growth()
            pair.update_settings()
            pair.reserve_holder.release_if_orphaned()

        # If the epochs differ, the peer must catch up first. It then sends another status, which reports any replica
        # that was rolled back, and this method runs again.
        if has_same_epochs:
            self._on_connected()

    def _without_removed(self, pairs: Mapping[str, Pair]) -> dict[str, Pair]:
        """Return ``pairs`` without those that have been removed from the group in the meantime."""
        return {name: pair for name, pair in pairs.items() if self._pairs.get(name) is pair}

    async def _reconcile(self, pairs: Mapping[str, Pair], statuses: Mapping[str, PeerStatus]) -> bool:
        """Bring the local pair records up to date from the peer's ``statuses``, and mark the pairs as connected.

        Epochs that this array missed are committed in one transaction. The faults, rollbacks and reservations that the
        peer reports are merged afterwards. Return True if both arrays now have the same committed epochs.
        The caller has locked and quiesced ``pairs``.
        """
        agreed = await self._settle_divergence(pairs, statuses)

        # Adopting the peer's epoch can erase two facts, so preserve them first: that the local replica is quarantined,
        # and that it has writes that the peer lacks.
        quarantined = [name for name, pair in agreed.items() if pair.handshake.stays_quarantined(statuses[name])]
        for name, pair in agreed.items():
            # Record the unmirrored writes first, because the adopted epoch supersedes this replica.
            is_superseded = statuses[name].committed.superseded == pair.replica.identity.serial
            if is_superseded and divergence.has_unmirrored_writes(pair.replica):
                await record_changes.save_ahead(pair.replica, pair.replica.identity.serial)

        # Catch up on the missed commits.
        records = self._replicas.records(agreed)
        identity = next(iter(self._replicas.values())).identity
        serials = identity.serial, identity.peer_serial
        to_adopt = {name: epoch_to_adopt(records[name], statuses[name].committed, serials) for name in agreed}
        catch_up = plan_catch_up(records, to_adopt)
        bitmaps = {name: status.dirty_bitmap for name, status in statuses.items()}
        await self._votes.apply(catch_up.epochs, bitmaps, catch_up.aborted, still_quarantined=quarantined)

        # Merge only now, because the peer's faults and reservations count only within the same epoch.
        for name, pair in agreed.items():
            await pair.handshake.merge_faults(statuses[name])
        swap_resolved = [name for name, pair in agreed.items() if pair.handshake.resolves_swap_doubt(statuses[name])]
        await self._replicas.clear_swap_doubt(swap_resolved)
        for name, pair in agreed.items():
            await pair.handshake.merge_quarantine_flags(statuses[name])
            await pair.handshake.adopt_reservations(statuses[name])
        await lift_restart_fence(self._replicas, {name: statuses[name] for name in agreed})

        equal_in_size = [name for name, pair in agreed.items() if await pair.handshake.merge_size(statuses[name])]
        for name in equal_in_size:
            agreed[name].handshake.on_connected(statuses[name])

        if any(pair.handshake.needs_resend for pair in pairs.values()):
            self.send_status(pairs)
        # Compare while the locks are held; the peer takes part in every later commit.
        return all(status.committed == self._replicas[name].record.committed for name, status in statuses.items())

    async def _settle_divergence(
        self, pairs: Mapping[str, Pair], statuses: Mapping[str, PeerStatus]
    ) -> dict[str, Pair]:
        """Return the pairs whose records can be merged. The others stay disconnected, with one writer at most."""
        agreed = {}
        for name, pair in pairs.items():
            status = statuses[name]
            if takeover := pair.handshake.renumber_takeover(status):
                await self._votes.apply({name: takeover}, {})

            if pair.handshake.try_reconcile(status):
                agreed[name] = pair
            else:
                await pair.handshake.yield_if_outranked(status)
        return agreed

    async def _resolve_in_doubt(self, pairs: Mapping[str, Pair]) -> None:
        """After a reconnection, send the pair changes and reservation updates that are in doubt to the peer again.

        To avoid a distributed deadlock, this waits for the peer only while holding locks of pairs that this array
        leads.
        """
        for proposal in in_doubt_proposals(self._replicas.records(self._pairs)):
            is_affected = not proposal.keys().isdisjoint(pairs)
            is_in_group = proposal.keys() <= self._pairs.keys()
            if not (is_affected and is_in_group):
                continue

            async with self._replicas.lock_and_quiesce(proposal):
                replicas = [replica for name, replica in self._replicas.items() if name in proposal]
                is_still_in_doubt = proposal in in_doubt_proposals(self._replicas.records(proposal))
                if is_still_in_doubt and all(replica.is_connected and replica.is_leader for replica in replicas):
                    await self._try_resolve(self._votes.retry_proposal(proposal), proposal)

        for name, pair in pairs.items():
            if self._pairs.get(name) is not pair:
                continue
            async with self._replicas.lock_and_quiesce([name]):
                await self._try_resolve(pair.resolve_reservations(), [name])

    async def _try_resolve(self, resolution: Awaitable[None], names: Iterable[str]) -> None:
        try:
            await resolution
        except PairRefused as error:
            reason = error.describe(self._replicas.sites)
            log.warning(
                "pair %s: a prepared change is still in doubt after the handshake: %s", ", ".join(names), reason
            )
