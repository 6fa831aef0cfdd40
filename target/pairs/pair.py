"""One pair at this array: its half, and all that acts on it. [C]"""

from collections.abc import Callable

from storage_model.pair.record import PairEpoch, PairRefused
from storage_model.pair.states import Refusal
from target.pairs.forwarded_commands import CommandForwarder
from target.pairs.handshake import Handshake
from target.pairs.lu_sync import LuSync
from target.pairs.reservations import PairReservations
from target.pairs.scsi2_reserve import ReserveHolder
from target.remote_copy.p_vol import PrimaryVolume
from target.remote_copy.replica import Replica
from target.remote_copy.resync import Resync
from target.remote_copy.s_vol import SecondaryVolume
from target.runtime.background_tasks import BackgroundTasks, WaitWithTimeout


class Pair:
    """``reservations`` None: hosts cannot register with the volume (tests and models without them)."""

    def __init__(self, replica: Replica, reservations: PairReservations | None, within: WaitWithTimeout[int]) -> None:
        self.replica = replica
        self.reservations = reservations
        self.tasks = BackgroundTasks(replica.identity.name)
        self.p_vol = PrimaryVolume(replica)
        self.forwarding = CommandForwarder(replica, self.p_vol)
        self.s_vol = SecondaryVolume(replica)
        self.lu_sync = LuSync(replica, self.tasks, within)
        self.resync = Resync(replica, self.p_vol, self.tasks, lambda value: self.on_copy_done(value))
        self.reserve_holder = (
            None if reservations is None else ReserveHolder(replica.identity.name, reservations, self.tasks, within)
        )
        self.handshake = Handshake(replica, self.resync, reservations, self.lu_sync)
        self.release_if_withdrawn: Callable[[], None] = lambda: None
        """Called when the pair may have been given to a nexus that does not want it any more."""
        self.on_copy_done: Callable[[PairEpoch], None] = lambda value: None
        """Called when an epoch's copy has become PAIR."""

    def on_epoch_applied(self, value: PairEpoch) -> None:
        """An epoch was entered: what follows of itself."""
        self.resync.start(value)
        if self.reservations is not None:
            self.reservations.on_epoch_applied()
        self.lu_sync.on_epoch_applied()
        self.release_if_withdrawn()

    async def resolve_reservations(self) -> None:
        """Have decided what this array voted for: whoever stops to lead the pair has no vote out. Raises PairRefused.

        With ``half.changing`` held; may wait for the other array, if this one leads.
        """
        if self.reservations is not None:
            await self.reservations.resolve_in_doubt()


def check_pairable(replica: Replica, *, good: bool) -> None:
    """Raises PairRefused where this volume cannot become half of a pair. With ``good`` the pair begins with it."""
    check_not_busy(replica)
    if good and replica.has_lost_writes:
        raise PairRefused(Refusal.LOST_WRITES)


def check_not_busy(replica: Replica) -> None:
    """Raises PairRefused while the volume has something else to do than to be half of a pair."""
    if replica.hooks.is_busy():
        why = "is being sanitized or formatted, flushed after a crash, or changed by a reload"
        raise PairRefused(Refusal.BUSY, f"the volume of pair {replica.identity.name} {why}")


def check_disk_not_stalled(replica: Replica) -> None:
    """Raises PairRefused while writes that a hanging disk was given up with may yet land: over newer ones, unless this
    half is copied to afterwards."""
    if replica.watched_disk.is_stalled:
        raise PairRefused(Refusal.BUSY, f"the disk of pair {replica.identity.name} does not answer")
