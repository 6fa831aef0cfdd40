"""The change of a pair's consistency group, fence level, failover or read mode, which copies nothing. [C]

The settings in force are part of the epoch (``PairEpoch.settings``). The configuration only states the desired ones.

1. A reload gives each array the new settings, and the array advertises them to its peer.
2. Once both arrays have the same ones and the pair is in PAIR, the leader commits an epoch with them. A
   pair that changes its group gives up its arbiter in that epoch, so no register ever decides for two groups.
   It therefore waits until the new group can give it another.
3. Each array moves its replica to the group that its committed epoch names, also after a restart or a takeover. Until
   then the replica is *leaving*: it is a member of no group, and takes part in no request.
4. With automatic failover, it joins its new group like a new pair (``target.replication.failover.arbiter_selection``).

Automatic failover is switched on or off one pair at a time. That is safe, because an arbiter is selected only if all
members have the setting, and a secondary takes over only if all members have an arbiter.

The write cache changes in the same way, but is on only if both arrays are configured so (``cache_mode``). Every commit
in PAIR first flushes both disks.

After a link loss in step 2, the arrays can have the pair in different groups. It then has a handshake of its own, which
resolves the epoch, and does not keep either group from connecting.
"""

import logging
from asyncio import Task, create_task
from collections.abc import Awaitable, Callable

from storage_model.options.write_cache import CacheSetting
from storage_model.pair.record import PairRefused, PairSettings
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairRole, PairState, PairVerb
from storage_model.pair.timeouts import COMMIT_TIMEOUT_SECONDS
from storage_model.volume import VolumeError
from target.replication.control.group import PairGroup
from target.replication.control.pair import Pair
from target.runtime.shielding import shield

log = logging.getLogger("pairvol.pair")

POLL_SECONDS = 0.2
"""The interval at which a pending change checks whether the state of the pair allows it."""
EMPTY_GROUP_SECONDS = 2 * COMMIT_TIMEOUT_SECONDS
"""The time for which a group without pairs keeps running, so that its requests in flight are answered."""


class SettingsChange:
    """The background tasks that bring the configured settings of one pair into force.

    ``group`` is the pair's present consistency group. ``get_group`` returns the group of a name and a mode, and
    creates it if necessary. ``on_moved`` is awaited after the pair has moved to another group.
    """

    def __init__(
        self,
        pair: Pair,
        group: PairGroup,
        get_group: Callable[[str, bool], PairGroup],
        on_moved: Callable[[], Awaitable[None]],
    ) -> None:
        self.group = group
        self._pair = pair
        self._replica = pair.replica
        self._get_group = get_group
        self._on_moved = on_moved
        self._committing: Task[None] | None = None
        self._moving: Task[None] | None = None
        self._is_joining_after_move = False
        pair.update_settings = self.start

    @property
    def is_pending(self) -> bool:
        """True until the configured settings are in force at this array, and a moved pair has joined its new group.

        A new pair that joins a group does not count, because it may first need a full copy.
        """
        replica = self._replica
        is_moving = replica.is_leaving_group or self._is_joining_after_move
        return replica.settings != replica.identity.settings or is_moving or self._is_cache_pending()

    def _is_cache_pending(self) -> bool:
        """Return True if the epoch lacks the configured write cache, unless the pair's state or peer rules that out."""
        replica = self._replica
        can_change = replica.state is PairState.PAIR and self._pair.agreed_write_cache is not None
        return can_change and replica.record.committed.write_cache is not self._pair.configured_write_cache

    @property
    def is_turning_cache_off(self) -> bool:
        """True until the commit that turns the write cache off has flushed both disks, unless it cannot start."""
        is_on = self._replica.record.committed.write_cache is CacheSetting.ON
        is_due = is_on and self._pair.agreed_write_cache is CacheSetting.OFF
        return is_due and self._has_peer_same_settings() and self._can_commit()

    def can_enter(self, group: str) -> bool:
        """Return False if a move to ``group`` would now leave a pair with automatic failover without an arbiter."""
        replica = self._replica
        if group == replica.settings.group:
            return True
        target = self._get_group(group, replica.identity.is_active_active).replicas
        return bool(target.shared_arbiter) or not any(each.is_member or each.is_joining for each in target.values())

    def configure(self, settings: PairSettings) -> None:
        """Make ``settings`` the desired ones. The caller then advertises them to the peer."""
        old_group = self._replica.identity.group
        self._replica.configure(settings)
        self.group.replicas.on_configured(self._replica, old_group)
        self.start()

    def start(self) -> None:
        """Start the commit of new settings, and the move to another group, if they are due and not running."""
        if not self._replica.record.committed.is_joining:
            self._is_joining_after_move = False
        if self._moving is None and self._replica.is_leaving_group:
            self._moving = create_task(self._move())
            self._pair.tasks.add(self._moving)
        if self._committing is None and self._is_commit_due():
            self._committing = create_task(self._commit())
            self._pair.tasks.add(self._committing)

    async def wait_for_move(self) -> None:
        """Wait until the pair is in the group that its epoch names."""
        if self._moving is not None:
            await shield(self._moving)

    def _is_commit_due(self) -> bool:
        """Return True at the leader if both arrays are configured with the same settings, which are not in force."""
        replica = self._replica
        is_in_force = replica.settings == replica.identity.settings and (
            replica.role is PairRole.SMPL or replica.record.committed.write_cache is self._pair.agreed_write_cache
        )
        return self._has_peer_same_settings() and replica.is_leader and not is_in_force

    def _has_peer_same_settings(self) -> bool:
        peer = self._pair.handshake.peer_pair
        return peer is not None and peer.settings == self._replica.identity.settings

    def _can_commit(self) -> bool:
        """Return True if the state of the pair allows the commit. A resync image ties the pair to its group."""
        replica = self._replica
        record = self._replica.record
        is_settled = replica.state is PairState.PAIR and replica.is_connected and not record.image
        is_settled = is_settled and (not replica.identity.needs_arbiter or self.can_enter(replica.identity.group))
        return is_settled and not (record.disk_failed or replica.group.is_partitioned or replica.is_leaving_group)

    async def _commit(self) -> None:
        try:
            while self._is_commit_due():
                if not (self._can_commit() and await self._try_to_commit()):
                    await self._replica.copy.throttle.sleep(POLL_SECONDS)
        finally:
            self._committing = None

    async def _try_to_commit(self) -> bool:
        identity = self._replica.identity
        request = PairRequest(PairVerb.CONFIGURE, identity.serial)
        try:
            await self.group.requests.request(
                identity.name, request, lambda: self._is_commit_due() and self._can_commit()
            )
        except PairRefused, VolumeError:
            return False  # Requests has logged the cause
        return True

    async def _move(self) -> None:
        replica = self._replica
        try:
            while replica.is_leaving_group:
                async with replica.change_lock, replica.saving.lock:
                    if replica.is_leaving_group:
                        self._switch_group()
                await self._on_moved()
                if self.group.replicas.on_saved is not None:
                    self.group.replicas.on_saved()  # selects an arbiter without waiting for the next poll
                if replica.state is PairState.PSUE and replica.is_connected:
                    self.group.start_auto_resync()  # the handshake has started that of the previous group
        finally:
            self._moving = None

    def _switch_group(self) -> None:
        """Move the pair between the objects of two groups, in one step. The caller holds the pair's locks."""
        replica = self._replica
        old = self.group
        new = self._get_group(replica.settings.group, replica.identity.is_active_active)
        log.info("pair %s: consistency group %s -> %s", replica.identity.name, old.name, new.name)
        old.remove(replica.identity.name, is_moving=True)
        self.group = new
        self._is_joining_after_move = replica.record.committed.is_joining
        replica.move_to(new.replicas)
        new.add(self._pair)
        if not old.pairs:
            self._pair.tasks.add(create_task(self._stop_later(old)))

    async def _stop_later(self, group: PairGroup) -> None:
        try:
            await self._replica.copy.throttle.sleep(EMPTY_GROUP_SECONDS)
        finally:
            await group.stop()
