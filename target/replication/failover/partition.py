"""One witness transaction for all groups of a partition. [C]

Each group has its own register and its own tiebreak. If each also sent its own request, both arrays could win some of
the groups, and an application with several volumes would run at neither site. The first tiebreak that reaches the
witness therefore claims the registers of all groups whose P-VOLs are at the same array, in one transaction.

An early claim is safe: it only keeps the peer from taking over. Each group still waits for its own delays, such as the
end of a read lease, before it acts on the result.
"""

from asyncio import Task, create_task, gather, shield
from collections.abc import Awaitable, Callable, Mapping, Sequence

from storage_model.pair.states import PairRole
from storage_model.pair.timeouts import TIEBREAK_RETRY_SECONDS
from target.replication.control.control import PairControl
from target.replication.control.group import PairGroup
from target.replication.failover.tiebreak import Witness
from target.replication.link.interface import ReplicationLink
from target.runtime.background_tasks import BackgroundTasks


class PartitionClaims:
    """The ``Witness`` that all tiebreaks of an array share. ``controls`` is the live mapping of all pairs, by name."""

    def __init__(
        self,
        witness: Witness,
        controls: Mapping[str, PairControl],
        link: ReplicationLink,
        sleep: Callable[[float], Awaitable[None]],
    ) -> None:
        self._witness = witness
        self._controls = controls
        self._link = link
        self._sleep = sleep
        self._claims: dict[str, Task[dict[str, str | None]]] = {}
        """The latest claim since the link went down, by register."""
        self._tasks = BackgroundTasks("tiebreak")

    def on_link_down(self) -> None:
        """Discard the results of the previous partition."""
        self._claims.clear()

    async def stop(self) -> None:
        """Cancel the claims in flight."""
        await self._tasks.stop()

    async def read(self, register: str) -> str | None:
        """Return the winner, an empty string if there is none yet, or None if the witness is unusable."""
        return await self._witness.read(register)

    async def set_if_absent(self, register: str, value: str) -> str | None:
        """Write the serial number ``value`` if the register is empty. Return the winner, or None if unknown."""
        claim = self._claims.get(register)
        if self._link.is_up:  # only some groups have a tiebreak; the others keep mirroring
            return await self._witness.set_if_absent(register, value)
        if claim is None or (claim.done() and claim.result()[register] is None):
            registers = self._find_related(register, value)
            claim = create_task(self._claim(registers, value))
            self._tasks.add(claim)
            self._claims |= dict.fromkeys(registers, claim)
        return (await shield(claim))[register]

    def _find_related(self, register: str, value: str) -> list[str]:
        """Return ``register`` and, if this array claims it for itself, the registers to claim together with it."""
        by_role: dict[bool, list[str]] = {True: [], False: []}
        for group in dict.fromkeys(control.group for control in self._controls.values()):
            replicas = group.replicas.members
            if all(replica.identity.serial == value for replica in replicas):
                by_role[any(replica.role is PairRole.S_VOL for replica in replicas)] += _claimable_registers(group)
        return next((registers for registers in by_role.values() if register in registers), [register])

    async def _claim(self, registers: Sequence[str], value: str) -> dict[str, str | None]:
        winners = await gather(*(self._witness.set_if_absent(register, value) for register in registers))
        if None in winners:
            await self._sleep(TIEBREAK_RETRY_SECONDS)  # the other tiebreaks join this attempt instead of repeating it
        return dict(zip(registers, winners, strict=True))


def _claimable_registers(group: PairGroup) -> Sequence[str]:
    if group.tiebreak is None or any(pair.s_vol.is_stalled for pair in group.pairs.values()):
        return ()
    return group.tiebreak.claimable_registers
