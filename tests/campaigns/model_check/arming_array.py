"""An active/passive array whose timer for a challenged quorum owner runs on the model's clock."""

from asyncio import Future

from storage_model.nexus import ITNexus
from storage_model.pair.timeouts import QUORUM_DEFENCE_SECONDS
from storage_model.standards.scsi_sense import AscAscq
from target.scsi.task_management import TaskManagement
from target.scsi.unit.logical_unit import LogicalUnit
from tests.campaigns.model_check.array_machine import PAIRS, ArmingView, ArrayMachine, DiskImage, Output, View
from tests.campaigns.model_check.scope import Scope

DEFENCE_TICKS = 2
"""The length of the timer. Two ticks are the fewest that distinguish a running timer from a restarted one."""
OBSERVER = -6
"""Value of ``Output.to`` when a reset takes effect. The host may get its response later."""


class ArmingArray(ArrayMachine):
    """An ``ArrayMachine`` with challenges. Delays shorter than a tick end at once."""

    has_challenges = True

    def __init__(self, site: int, image: DiskImage, hosts: tuple[int, ...], scope: Scope) -> None:
        self._sleeping: list[Future[None]] = []
        super().__init__(site, image, hosts, scope.fence, scope.grouped, recovers=True)
        self.server.task_management.reset = self._reset_and_report  # type: ignore[method-assign]  # the base class builds it
        self.members[PAIRS[0]].control.quorum_owner.arming.silence_ticks = DEFENCE_TICKS

    async def _reset_and_report(self, lu: LogicalUnit, condition: AscAscq, sender: ITNexus | None = None) -> None:
        await TaskManagement.reset(self.server.task_management, lu, condition, sender)
        self.outputs.append(Output(OBSERVER, "reset", b""))

    async def pass_time(self, seconds: float) -> None:
        ticks = int(seconds / QUORUM_DEFENCE_SECONDS * DEFENCE_TICKS)
        if not ticks:
            await super().pass_time(seconds)
        for _ in range(ticks):
            waiter = self.loop.create_future()
            self._sleeping.append(waiter)
            try:
                await waiter
            finally:
                self._sleeping.remove(waiter)

    def tick(self) -> None:
        """Advance the clock."""
        for waiter in self._sleeping:
            waiter.set_result(None)

    def view(self) -> View:
        replica = self.replica
        owner = replica.owner.current
        arming = ArmingView(
            latest=replica.saving.pending_epoch or replica.record.prepared or replica.record.committed,
            is_owner_logged_out=owner is not None and not self.server.nexuses.is_logged_in(owner),
        )
        is_idle = len(self.loop.tasks) == len(self._sleeping) and not self.loop.ready
        return super().view()._replace(idle=is_idle, arming=arming)
