"""An array of an active/active pair that uses witness counters to detect a rollback of the witness or of itself.

A poll of the witness is one atomic input that carries the stored keys. The requests of a tiebreak work as in
``ActiveActiveArray``.
"""

from contextlib import suppress
from dataclasses import replace
from typing import Any

from storage_model.pair.generation import Generation
from storage_model.protocol.link_frames import Frame
from storage_model.site_names import SiteNames
from target.replication.failover.tiebreak import list_won_registers
from target.replication.replica import failover_state, peer_requests, record_changes
from target.replication.witness.registers import WitnessRegisters
from target.replication.witness.signed_store import SignedStore
from target.replication.witness.store import GuardedResult, StoreUnreachable
from tests.campaigns.model_check.active_active_array import ActiveActiveArray, Kind
from tests.campaigns.model_check.array_machine import SERIALS, DiskImage, Output
from tests.support.witness_stores import PlainSigner

MARK = "/mark/"
"""Substring that identifies the witness keys that hold counters."""
WITNESS_PUT = -5
"""Value of ``Output.to`` for a key that a poll has written. ``data`` is its value."""


class _LookedOnce(Exception):
    """Raised to end the polling loop after one poll; the next poll is a separate event."""


async def _once(seconds: float) -> None:
    raise _LookedOnce


class MarkedArray(ActiveActiveArray):
    """An array that also acts as the counter store and the ``KeyValueStore`` of its ``registers``."""

    retired_peers = ()

    def __init__(self, site: int, image: DiskImage, hosts: tuple[int, ...], kind: Kind) -> None:
        self.saved_mark = image.witness_mark
        self.found: dict[str, str] = {}
        """The keys of the witness as the last poll saw them."""
        self.looks = True
        serials = SERIALS[site], SERIALS[1 - site]
        witness = SignedStore(self, PlainSigner(serials[0]), serials[1])
        self.registers = WitnessRegisters(witness, self, self, SiteNames(), super().new_register, _once)
        self.heard_mark = 0
        super().__init__(site, image, hosts, kind)

    # ----------------------------------------------------------------------------------------------------------- inputs

    def look(self, *marks: tuple[str, str]) -> None:
        """Poll the witness, which holds the keys ``marks``, and advance this array's own counter."""
        self.found = dict(marks)
        self.looks = False
        self.looking = self._spawn(self._look())

    async def _look(self) -> None:
        with suppress(_LookedOnce):
            await self.registers.poll_forever()
        self.is_usable = self.registers.is_usable
        self.found = {}

    def tick(self, number: int) -> None:
        """Wake a sleeping task, and schedule another poll if the array is not enrolled at the witness, or waits."""
        super().tick(number)
        is_due = (self.link.is_up and not self.mark) or self.awaits_winner
        self.looks |= is_due and self.looking is not None and self.looking.done()

    def link_opened(self, rolled_back: str = "") -> None:
        """Open the link and schedule a poll, because the array may now enroll at the witness again."""
        super().link_opened(rolled_back)
        self.looks = True

    def hear(self, frame: Frame) -> None:
        """Receive a heartbeat. A new peer counter may require a poll to verify it at the witness."""
        super().hear(frame)
        self.looks |= frame.length_bytes != self.heard_mark and not (
            self.is_usable and self.is_usable_by_peer and self.heard_mark
        )
        self.heard_mark = frame.length_bytes
        self.registers.on_peer_heartbeat(frame.length_bytes, there=self.is_usable_by_peer)

    # ------------------------------------------------------------------------------ interfaces used by the product code

    @property
    def is_linked(self) -> bool:
        return self.link.is_up

    @property
    def generation(self) -> Generation:
        """The generation numbers, of which the model has only the increase at the first connection after a restore."""
        return Generation(own=int(self.noticed))

    def list_won_registers(self) -> dict[str, str]:
        return list_won_registers([self.replica])

    async def on_retired(self) -> None:
        await record_changes.save_quarantined(self.replica, {SERIALS[self.site]})

    async def on_rolled_back(self) -> bool:
        """Mark the replica unless the link is up, as ``Peer`` does."""
        if self.link.is_up:
            return False
        await record_changes.save_state_rollback(self.replica)
        return True

    async def confirm_mirroring(self) -> bool:
        """Return True if the peer is connected and, if failover-ready, confirms the epoch, as in ``Peer``."""
        return self.link.is_up and (
            not self.replica.is_failover_ready or await peer_requests.confirm_epoch(self.replica)
        )

    async def set_if_absent(self, register: str, serial: str) -> str | None:
        return await self.registers.set_if_absent(register, serial)

    async def read(self, key: str) -> str | None:
        return self.found.get(key)

    async def compare_and_swap(self, key: str, old: str | None, new: str) -> str | None:
        """Compare and swap on the polled snapshot. This is safe because a poll is atomic."""
        if self.found.get(key) == old:
            self.found[key] = new
            self.outputs.append(Output(WITNESS_PUT, key, new.encode()))
        return self.found.get(key)

    async def create_guarded(self, key: str, value: str, guard: str, expected: str) -> GuardedResult:
        if failover_state.is_standalone(self.replica):  # a poll restores a claim
            is_guarded = self.found.get(guard) == expected
            return GuardedResult(
                self.found.get(guard), await self.compare_and_swap(key, None, value) if is_guarded else None
            )
        answer = await self.ask(key, value, guard, expected)
        if answer is None:
            raise StoreUnreachable("no answer in time")
        return answer

    def load_witness_endpoints(self) -> None:
        return None

    async def save_witness_endpoints(self, endpoints: frozenset[str]) -> None:
        raise AssertionError("the model has one witness, without endpoints")

    def load_witness_counter(self) -> int:
        return self.saved_mark

    async def save_witness_counter(self, mark: int) -> None:
        self.saved_mark = mark

    # ------------------------------------------------------------------------------------------------- state inspection

    @property
    def mark(self) -> int:
        return self.registers.counter

    @property
    def awaits_winner(self) -> bool:
        return self.looking is not None and self.registers._must_wait_for_winner

    def image(self, *, with_pending: bool) -> DiskImage:
        return replace(super().image(with_pending=with_pending), witness_mark=self.saved_mark)

    def roots(self) -> tuple[Any, ...]:
        return *super().roots(), self.registers, self.found, self.looks, self.heard_mark, self.looking
