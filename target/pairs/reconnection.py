"""Reconnection of a group: exchange PAIR_STATUS, catch up on missed commits, resolve in-doubt ones. [C]

This is the recovery phase of the two-phase commit in ``target.pairs.votes``.
"""

import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping

from storage_model.pair.agreement import epoch_to_adopt, in_doubt_proposals, plan_catch_up
from storage_model.pair.record import PairRefused
from storage_model.protocol.hello_frames import AdvertisedPair
from target.pairs.messages import PeerStatus
from target.pairs.pair import Pair
from target.pairs.votes import Votes
from target.remote_copy.replica_group import ReplicaGroup

log = logging.getLogger("pairvol.pair")


class Reconnection:
    """The handshake of all pairs of one group. ``group`` is its name, or empty for an ungrouped pair."""

    def __init__(self, group: str, pairs: Mapping[str, Pair], replicas: ReplicaGroup, votes: Votes) -> None:
        self._group_name = group
        self._pairs = pairs
        self._replicas = replicas
        self._votes = votes
        self._peer_statuses: dict[str, PeerStatus] = {}
        self.on_connected: Callable[[], None] = lambda: None
        """Callback for the end of a handshake in which both arrays have the same committed epoch for every pair.

        It runs after the attempt to resolve in-doubt pair changes.
        """

    def on_link_up(self, advertised: Mapping[str, AdvertisedPair]) -> None:
        """Start the handshakes, given all pairs that the peer advertises.

        No pair connects unless the group has the same members at both arrays.
        """
        self._peer_statuses.clear()
        peer_members = {
            name: pair_info for name, pair_info in advertised.items() if pair_info.group == self._group_name
        }
        if not self._group_name:
            peer_members = {name: pair_info for name, pair_info in peer_members.items() if name in self._pairs}
        if members_match := peer_members.keys() == self._pairs.keys():
            pass
        elif self._group_name:
            here, others = ", ".join(self._pairs), ", ".join(sorted(peer_members)) or "none"
            log.warning(
                "group %s: members differ: %s here, %s at the peer; its pairs stay disconnected until they match. If"
                " both arrays configure the same members, run pairctl status at the peer to find the offline volume",
                self._group_name,
                here,
                others,
            )
        else:
            log.warning(
                "pair %s: not configured at the peer, offline there, or in a consistency group only there; it stays"
                " disconnected until both arrays serve the pair with the same name and group",
                ", ".join(self._pairs),
            )
        for name, pair in self._pairs.items():
            pair.handshake.on_link_up(advertised[name] if members_match else None)

    def send_status(self) -> None:
        """Send PAIR_STATUS for every pair of the group that the peer has advertised."""
        for pair in self._pairs.values():
            pair.handshake.send_status()

    async def handle_status(self, name: str, status: PeerStatus) -> None:
        """Store the peer's status of pair ``name``, and reconcile the group once every pair's status has arrived."""
        self._peer_statuses[name] = status
        if len(self._peer_statuses) == len(self._pairs):
            statuses, self._peer_statuses = self._peer_statuses, {}
            agreed = await self._reconcile(statuses)
            await self._resolve_in_doubt()
            for pair in self._pairs.values():
                pair.release_if_withdrawn()
                if pair.reserve_holder is not None:
                    pair.reserve_holder.release_if_orphaned()
            # Otherwise the peer must catch up first. It then sends its status again, with any rollback flags.
            if agreed:
                self.on_connected()

    async def _reconcile(self, statuses: Mapping[str, PeerStatus]) -> bool:
        """Bring the local pair records up to date from the peer's ``statuses``, and mark the pairs as connected.

        Epochs that this array missed are committed in one transaction. The faults, rollbacks and reservations that the
        peer reports are merged afterwards. Return True if both arrays now have the same committed epochs.
        """
        async with self._replicas.lock_and_quiesce(self._pairs):
            agreed = {name: pair for name, pair in self._pairs.items() if pair.handshake.try_reconcile(statuses[name])}
            stays = {name: pair.handshake.stays_rolled_back(statuses[name]) for name, pair in agreed.items()}
            for name, pair in agreed.items():
                # Record the unmirrored writes first, because the adopted epoch supersedes this replica.
                if (
                    statuses[name].committed.superseded == pair.replica.identity.serial
                    and pair.replica.has_unmirrored_writes
                ):
                    await pair.replica.save_ahead(pair.replica.identity.serial)
            records, identity = self._replicas.records(agreed), next(iter(self._replicas.values())).identity
            serials = identity.serial, identity.peer_serial
            catch_up = plan_catch_up(
                records, {name: epoch_to_adopt(records[name], statuses[name].committed, serials) for name in agreed}
            )
            await self._votes.apply(
                catch_up.epochs, {name: each.dirty_bitmap for name, each in statuses.items()}, catch_up.aborted
            )
            for name, pair in agreed.items():
                await pair.handshake.merge_faults(statuses[name])
            swap_resolved = [
                name for name, pair in agreed.items() if pair.handshake.resolves_swap_doubt(statuses[name])
            ]
            await self._replicas.clear_swap_doubt(swap_resolved)
            for name, pair in agreed.items():
                await pair.handshake.merge_rollback_flags(statuses[name], stays=stays[name])
                await pair.handshake.adopt_reservations(statuses[name])
            for name, pair in agreed.items():
                pair.handshake.on_connected(statuses[name])
            if any(pair.handshake.needs_resend for pair in self._pairs.values()):
                self.send_status()
            # Compare while the locks are held; the peer takes part in every later commit.
            return all(each.committed == self._replicas[name].record.committed for name, each in statuses.items())

    async def _resolve_in_doubt(self) -> None:
        """After a reconnection, send the pair changes and reservation updates that are in doubt to the peer again.

        To avoid a distributed deadlock, this waits for the peer only while holding locks of pairs that this array
        leads.
        """
        for proposal in in_doubt_proposals(self._replicas.records(self._pairs)):
            async with self._replicas.lock_and_quiesce(proposal):
                replicas = [self._replicas[name] for name in proposal]
                is_still_in_doubt = proposal in in_doubt_proposals(self._replicas.records(proposal))
                if is_still_in_doubt and all(replica.is_connected and replica.is_leader for replica in replicas):
                    await self._try_resolve(self._votes.retry_proposal(proposal), proposal)
        for name, pair in self._pairs.items():
            async with self._replicas.lock_and_quiesce([name]):
                await self._try_resolve(pair.resolve_reservations(), [name])

    async def _try_resolve(self, resolution: Awaitable[None], names: Iterable[str]) -> None:
        try:
            await resolution
        except PairRefused as error:
            log.warning("pair %s: a prepared change is still in doubt after the handshake: %s", ", ".join(names), error)
