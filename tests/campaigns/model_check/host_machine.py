"""One host's shim: the real portal and arbitration code between a simulated host and a simulated array.

Its inputs are the array's responses, command timeouts, session loss and aborts by the host.
"""

import asyncio
from asyncio import Future
from types import SimpleNamespace
from typing import Any, NamedTuple, cast

from initiator_shim.arbitration import Decision
from initiator_shim.control_session import ControlSession
from initiator_shim.initiator.session_errors import CommandTimeout, SessionLost
from initiator_shim.initiator.task import ScsiOutcome
from initiator_shim.portal import LoopDeadline, ShimPortal
from initiator_shim.relay.connection import RelayedConnection
from initiator_shim.relay.relay import ArbitrationNeeded
from storage_model.options.address import Address
from storage_model.protocol.pair_cdb import PAIR_CONTROL_IN, PairControlOut
from storage_model.volume import Buffer
from tests.campaigns.model_check.array_machine import LUN, Command, nexus_of
from tests.campaigns.model_check.fingerprint import Fingerprint
from tests.campaigns.model_check.stepped_loop import SteppedLoop

_TARGET = "iqn.2026-11.org.pairvol:array"
DEADLINE_SECONDS = 3.0


class ReserveResult(NamedTuple):
    """The result of a RESERVE, as reported to the host."""

    won: bool
    epoch: int
    given_back: bool
    reason: str


class Dropped(NamedTuple):
    """Output: the shim drops its control session and logs in again."""


type HostOutput = Command | ReserveResult | Dropped


class HostView(NamedTuple):
    """The parts of a shim's state that the model checker inspects between inputs."""

    asking: str
    """Name of the command that the shim is waiting for, or the empty string."""
    timers: int
    arbitrating: bool
    errors: tuple[str, ...]


class _CheckedPortal(ShimPortal):
    """A shim portal in which an exception in a background task is a violation, and not only a log line."""

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        super()._on_task_done(task)
        if not task.cancelled() and (error := task.exception()):
            task.get_loop().call_exception_handler({"message": "a task of the shim failed", "exception": error})


class HostMachine:
    """A shim, initially with no RESERVE in arbitration."""

    def __init__(self, host: int, site: int) -> None:
        self.loop = SteppedLoop.make()
        self.outputs: list[HostOutput] = []
        self.asked: dict[int, tuple[Future[ScsiOutcome], float, str]] = {}
        self.held: dict[int, bool] = {}
        """RESERVEs in arbitration by ITT; the value is True while the host is waiting for the response."""
        self._host = host
        self._site = site
        self._connection = SimpleNamespace(
            relay=SimpleNamespace(
                initiator_name=f"host{host}", target_name=_TARGET, is_reserve_pending=lambda itt: self.held[itt]
            ),
            on_decision=self._decided,
            close=lambda reason: self.loop.errors.append(reason),
        )
        asyncio.events._set_running_loop(self.loop)
        try:
            control = cast(ControlSession, _Control(self))
            self._portal = _CheckedPortal(Address("", 0), DEADLINE_SECONDS, {_TARGET: control}, lambda name: control)
        finally:
            asyncio.events._set_running_loop(None)

    def apply(self, step: tuple[Any, ...]) -> tuple[HostOutput, ...]:
        """Apply one input, run the loop until it is idle, and return the outputs."""
        name, *arguments = step
        asyncio.events._set_running_loop(self.loop)
        try:
            getattr(self, name)(*arguments)
        finally:
            asyncio.events._set_running_loop(None)
        self.loop.run_until_quiet()
        outputs = self.outputs
        self.outputs = []
        return tuple(outputs)

    # ----------------------------------------------------------------------------------------------------------- inputs

    def granted(self, login: int) -> None:
        """Start arbitration: the array has returned GOOD for the host's RESERVE (step 112), and the shim holds it."""
        nexus = nexus_of(self._host, self._site, login=login)
        itt = next(itt for itt in range(1, 256) if itt not in self.held)
        self.held[itt] = True
        self._portal.handle(cast(RelayedConnection, self._connection), ArbitrationNeeded(nexus, LUN, itt))

    def abandoned(self) -> None:
        """Mark all held RESERVEs as abandoned, because the host aborted them or disconnected."""
        self.held = dict.fromkeys(self.held, False)

    def answer(self, data: bytes) -> None:
        """Receive the outcome of a command from the array."""
        tag, status, sense_length = data[:3]
        future, _, _ = self.asked.pop(tag)
        if not future.done():
            future.set_result(ScsiOutcome(status, data[3 : 3 + sense_length], data[3 + sense_length :]))

    def timeout(self) -> None:
        """Time out the oldest pending command."""
        future, seconds, _ = next(entry for entry in self.asked.values() if not entry[0].done())
        self.loop.now += seconds
        future.set_exception(CommandTimeout("no answer in time"))

    def timer(self) -> None:
        """End the delay before the next retry."""
        self.loop.fire_timer()

    def lost(self) -> None:
        """Fail all pending commands because the session to the array was lost."""
        asked = self.asked
        self.asked = {}
        for future, _, _ in asked.values():
            if not future.done():
                future.set_exception(SessionLost("the connection was lost"))

    # ---------------------------------------------------------------------------------------------------------- outputs

    def _decided(self, itt: int, decision: Decision) -> None:
        if not decision.is_arbitrated:
            self.loop.errors.append(f"not arbitrated: {decision.reason}")
        if self.held.pop(itt):
            self.outputs.append(ReserveResult(decision.has_won, decision.epoch, decision.is_withdrawn, decision.reason))
        elif decision.has_won:
            self.loop.errors.append("an abandoned RESERVE won the arbitration")

    def digest(self) -> bytes:
        """Return the fingerprint of the shim's state."""
        left = {"LoopDeadline": lambda deadline: max(0.0, cast(LoopDeadline, deadline).remaining())}
        return Fingerprint(left).digest(
            (
                self._portal,
                [(tag, entry[0], entry[2]) for tag, entry in self.asked.items()],
                self.held,
                [timer._args for timer in self.loop.timers],
                self.loop.tasks,
                tuple(self.loop.errors),
            )
        )

    def view(self) -> HostView:
        asking = next((what for future, _, what in self.asked.values() if not future.done()), "")
        return HostView(asking, len(self.loop.timers), bool(self.loop.tasks), tuple(self.loop.errors))


class _Control:
    """A fake ``ControlSession`` that turns commands into outputs of the machine."""

    target_port = 1

    def __init__(self, machine: HostMachine) -> None:
        self._machine = machine

    async def execute(
        self, lun: int, cdb: bytes, data_out: Buffer = b"", data_in_length: int = 0, timeout: float = 30.0
    ) -> ScsiOutcome:
        machine = self._machine
        tag = next(tag for tag in range(1, 256) if tag not in machine.asked)
        what = "REPORT PAIR STATUS"
        if cdb[0] != PAIR_CONTROL_IN:
            what = PairControlOut.decode(cdb).service_action.name.replace("_", " ")
        future: Future[ScsiOutcome] = machine.loop.create_future()
        machine.asked[tag] = future, timeout, what
        machine.outputs.append(Command(what, tag, bytes(cdb), bytes(data_out)))
        return await future

    def reset(self) -> None:
        self._machine.lost()
        self._machine.outputs.append(Dropped())
