"""What happens when the link opens: both arrays tell what they know, and what is in doubt is decided. [C]"""

import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping

from storage_model.pair.agreement import in_doubt_proposals, plan_catch_up
from storage_model.pair.record import PairRefused
from storage_model.protocol.hello_frames import AdvertisedPair
from target.pairs.messages import PeerStatus
from target.pairs.pair import Pair
from target.pairs.votes import Votes
from target.remote_copy.replica_group import ReplicaGroup

log = logging.getLogger("pairvol.pair")


class Reconnection:
    """For the pairs of one group, by name; ``group`` is its name, "" for a pair alone."""

    def __init__(self, group: str, pairs: Mapping[str, Pair], replicas: ReplicaGroup, votes: Votes) -> None:
        self._group_name = group
        self._pairs = pairs
        self._replicas = replicas
        self._votes = votes
        self._peer_statuses: dict[str, PeerStatus] = {}
        self.on_connected: Callable[[], None] = lambda: None
        """Called when the arrays have met, and nothing is in doubt any more that can be decided."""

    def on_link_up(self, offers: Mapping[str, AdvertisedPair]) -> None:
        """``offers`` are all that the other array has. It must have the same pairs in the group."""
        self._peer_statuses.clear()
        there = {name: offer for name, offer in offers.items() if offer.group == self._group_name}
        if not self._group_name:
            there = {name: offer for name, offer in there.items() if name in self._pairs}
        if alike := there.keys() == self._pairs.keys():
            pass
        elif self._group_name:
            here, others = ", ".join(self._pairs), ", ".join(sorted(there)) or "nothing"
            log.warning(
                "group %s: %s here, %s at the other array: its pairs stay apart", self._group_name, here, others
            )
        else:
            log.warning("pair %s: the other array has no such pair, or has it in a group", ", ".join(self._pairs))
        for name, pair in self._pairs.items():
            pair.handshake.on_link_up(offers[name] if alike else None)

    def send_status(self) -> None:
        """What this array knows of all its pairs."""
        for pair in self._pairs.values():
            pair.handshake.send_status()

    async def handle_status(self, name: str, told: PeerStatus) -> None:
        """PAIR_STATUS of one pair. The other array tells of all, one behind the other: compared when all are there."""
        self._peer_statuses[name] = told
        if len(self._peer_statuses) == len(self._pairs):
            heard, self._peer_statuses = self._peer_statuses, {}
            agreed = await self._reconcile(heard)
            await self._resolve_in_doubt()
            for pair in self._pairs.values():
                pair.release_if_withdrawn()
                if pair.reserve_holder is not None:
                    pair.reserve_holder.release_if_orphaned()
            # Else the other array has to adopt something, and tells again: also if its half has an earlier state.
            if agreed:
                self.on_connected()

    async def _reconcile(self, told: Mapping[str, PeerStatus]) -> bool:
        """Adopt as one what the other array has decided, and suspend alike. True if it has nothing to adopt itself."""
        async with self._replicas.lock_and_quiesce(self._pairs):
            agreed = {name: pair for name, pair in self._pairs.items() if pair.handshake.try_reconcile(told[name])}
            stays = {name: pair.handshake.stays_rolled_back(told[name]) for name, pair in agreed.items()}
            for name, pair in agreed.items():
                # First: what it adopts now may leave this half behind, with data of its own.
                if (
                    told[name].committed.superseded == pair.replica.identity.serial
                    and pair.replica.has_unmirrored_writes
                ):
                    await pair.replica.save_ahead(pair.replica.identity.serial)
            news = plan_catch_up(self._replicas.records(agreed), {name: told[name].committed for name in agreed})
            await self._votes.apply(news.epochs, {name: each.dirty_bitmap for name, each in told.items()}, news.aborted)
            for name, pair in agreed.items():
                await pair.handshake.merge_faults(told[name])
            undoubted = [name for name, pair in agreed.items() if pair.handshake.resolves_swap_doubt(told[name])]
            await self._replicas.clear_swap_doubt(undoubted)
            for name, pair in agreed.items():
                await pair.handshake.merge_rollback_flags(told[name], stays=stays[name])
                await pair.handshake.adopt_reservations(told[name])
            for name, pair in agreed.items():
                pair.handshake.on_connected(told[name])
            if any(pair.handshake.needs_resend for pair in self._pairs.values()):
                self.send_status()
            # Before anybody else may change a pair: what is decided from here on both arrays know.
            return all(each.committed == self._replicas[name].record.committed for name, each in told.items())

    async def _resolve_in_doubt(self) -> None:
        """Have decided what is still in doubt, as it was voted; only with the locks of pairs that this array leads."""
        for ballot in in_doubt_proposals(self._replicas.records(self._pairs)):
            async with self._replicas.lock_and_quiesce(ballot):
                replicas = [self._replicas[name] for name in ballot]
                still = ballot in in_doubt_proposals(self._replicas.records(ballot))
                if still and all(replica.is_connected and replica.is_leader for replica in replicas):
                    await self._try_resolve(self._votes.retry_proposal(ballot), ballot)
        for name, pair in self._pairs.items():
            async with self._replicas.lock_and_quiesce([name]):
                await self._try_resolve(pair.resolve_reservations(), [name])

    async def _try_resolve(self, settling: Awaitable[None], names: Iterable[str]) -> None:
        try:
            await settling
        except PairRefused as error:
            log.warning("pair %s: still in doubt: %s", ", ".join(names), error)
