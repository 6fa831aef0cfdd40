"""Checker that promises are durable: a restart must load whatever an array has confirmed to its peer."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from storage_model.pair.record import PairRecord, next_unused_epoch
from storage_model.pair.tiebreak import is_failover_ready
from storage_model.protocol.link_frames import Answer, Frame, FrameType
from target.replication.control.control import PairControl
from target.replication.link.transport import LinkTransport
from tests.campaigns.simulation.arrays import SimulatedArray
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.sites import SimulatedSites

_PROMISES = (FrameType.PROPOSE, FrameType.STATE, FrameType.RESERVATION)
"""The requests whose DONE answer lets the peer commit a change, or acknowledge writes that it does not replicate."""


@contextmanager
def checking_promises(sites: SimulatedSites) -> Iterator[None]:
    """Compare an array's memory with its state directory whenever it answers one of ``_PROMISES`` with DONE."""
    receive = PairControl.receive
    send = LinkTransport.send
    pending: dict[tuple[object, int], tuple[PairControl, FrameType]] = {}

    async def on_receive(control: PairControl, frame: Frame) -> None:
        if frame.type in _PROMISES:
            pending[control.replica.link, frame.request] = control, frame.type
        await receive(control, frame)

    def on_send(link: LinkTransport, frame: Frame) -> None:
        request = pending.pop((link, frame.request), None) if frame.type is FrameType.ANSWER else None
        if request is not None and frame.flags == Answer.DONE and link.is_up:
            control, kind = request
            identity = control.replica.identity
            array = next(array for array in sites.arrays if array.serial == identity.serial)
            if lost := _lost_by_restart(array, control, kind):
                sites.journal.violated(
                    Invariant.DURABLE_PROMISES,
                    f"{identity.name}: {array.name} confirmed {kind.name}, but a restart {lost}",
                )
        send(link, frame)

    with patch.object(PairControl, "receive", on_receive), patch.object(LinkTransport, "send", on_send):
        yield


def _lost_by_restart(array: SimulatedArray, control: PairControl, kind: FrameType) -> str:
    """Describe the part of the array's promise that is not durable, or return "" if all of it is."""
    name = control.replica.identity.name
    memory = control.replica.record
    stored = array.state.records.get(name, PairRecord())
    if next_unused_epoch(stored) < next_unused_epoch(memory):
        return f"would forget epoch {next_unused_epoch(memory) - 1}"
    if stored.committed == memory.committed and is_failover_ready(stored) and not is_failover_ready(memory):
        return f"would find the pair failover-ready instead of in {memory.state.name}"
    if kind is FrameType.RESERVATION:
        stored_table = array.state.load_reservations(name)
        if stored_table != control.reservations.record:
            return "would load another reservation state"
    return ""
