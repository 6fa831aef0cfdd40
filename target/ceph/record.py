"""The shared state of all gateways of one Ceph image, stored in a RADOS object and updated by compare-and-swap.

A *gateway* is an array that serves the image. A *client* is the address that Ceph assigns to a gateway's connection; it
changes at every restart or reconnect.
"""

import json
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Self

from storage_model.formats import JsonText, Message, Stored, decode_json, required
from storage_model.nexus import ITNexus
from storage_model.protocol.unit_frames import UnitParameters
from storage_model.reservations.persistent import PersistentReservation
from storage_model.reservations.replicated import ReservationEffects, ReservationProposal, ReservationUpdate
from storage_model.standards.scsi_sense import AscAscq
from target.migrations.ceph_record import GATEWAY_RECORD
from target.scsi.unit.sanitize_state import MediumOperation

FORMAT_VERSION = GATEWAY_RECORD.latest
_ONE_GATEWAY = "an image with a pair or from pairvol volume add allows one gateway only"
MAX_GATEWAYS = 8
_NO_EFFECTS = ReservationEffects(ITNexus("", bytes(6)), 0)


class GatewayMember(Stored, frozen=True):
    """One gateway's entry in the gateway record.

    It holds the array's serial number, its target port groups, and the settings that must be equal on all gateways.
    """

    serial: str
    groups: list[int]
    settings: Mapping[str, Any]


class GatewayHeartbeat(Stored, frozen=True):
    """A gateway's periodic heartbeat. ``version`` is the latest record version that the gateway has applied."""

    number: int
    version: int
    is_serving: bool


class GatewayRecord(Stored, frozen=True):
    """The shared gateway state. ``members`` is keyed by client.

    ``active`` is the client that should hold the image's lock. If it is "", any member may claim the role.
    """

    version: int = 0
    members: Mapping[str, GatewayMember] = required({})
    active: str = ""
    lockers: tuple[str, ...] = required(())
    """The Ceph clients of gateways that may hold the image's exclusive lock. No other client's lock is ever broken."""
    size_bytes: int = 0
    block_length: int = 0
    exclusive_to: str = ""
    """The serial number of the only array that may serve the image, or ""."""
    reservation_update: ReservationProposal = required(ReservationProposal(ReservationUpdate(), (0, 0), _NO_EFFECTS))
    """The reservation state, with the unit attentions and aborts of its latest change."""
    parameters: UnitParameters = UnitParameters()
    """The logical unit parameters that hosts have set."""
    reset: tuple[int, str, int] = required((0, "", 0))
    """The latest reset: its record version, the client that received it, and its additional sense code."""
    operation: MediumOperation | None = None
    """A SANITIZE or FORMAT UNIT that has not succeeded yet."""
    format: int = required(FORMAT_VERSION)

    @property
    def reservation(self) -> PersistentReservation:
        return self.reservation_update.update.state

    def with_reservation(
        self, state: PersistentReservation, effects: ReservationEffects = _NO_EFFECTS
    ) -> GatewayRecord:
        """Return the record with a new reservation state."""
        before = self.reservation_update.update
        entry = ReservationUpdate(0, (before.number + 1) & 0xFFFFFFFF, state)
        return replace(self, reservation_update=ReservationProposal(entry, before.version, effects))

    def without_reserve(self, effects: ReservationEffects = _NO_EFFECTS) -> GatewayRecord:
        """Return the record with any SCSI-2 RESERVE released."""
        state = self.reservation
        return self if state.scsi2_holder is None else self.with_reservation(replace(state, holder=None), effects)

    def without_gateway(self, client: str) -> GatewayRecord:
        """Return the record without a gateway, releasing a RESERVE held through its ports (SPC-2 5.5.1)."""
        if client not in self.members:
            return self
        holder = self.reservation.scsi2_holder
        record = self
        if holder and holder.target_port in self.members[client].groups:
            reset = ((holder, AscAscq.BUS_DEVICE_RESET_FUNCTION_OCCURRED),)  # the holder's session may still exist
            record = self.without_reserve(replace(_NO_EFFECTS, attentions=reset, aborts=frozenset({holder})))
        members = {each: member for each, member in self.members.items() if each != client}
        return replace(record, members=members, active="" if self.active == client else self.active)

    def with_locker(self, client: str) -> GatewayRecord:
        """Return a copy of the record that lists ``client`` as a possible holder of the image's exclusive lock.

        Store the copy before the client takes the lock, so that other gateways may break that lock if the client dies.
        """
        others = tuple(each for each in self.lockers if each != client)
        return replace(self, lockers=(*others[-2 * MAX_GATEWAYS :], client))

    def image_mismatch(self, member: GatewayMember, size_bytes: int, block_length: int) -> str:
        """Return why the image's size, block length or owner conflicts with the record, or "" if it does not."""
        if size_bytes < self.size_bytes:
            return (
                f"it has {size_bytes} bytes, and was served with {self.size_bytes}: restore it, or rbd resize it back"
            )
        if self.block_length not in (0, block_length):
            return f"it has been served with {self.block_length}-byte blocks; set block={self.block_length}"
        if self.exclusive_to not in ("", member.serial):
            return f"it belongs to array {self.exclusive_to}, and {_ONE_GATEWAY}"
        return ""

    def member_conflict(self, member: GatewayMember, *, is_exclusive: bool) -> str:
        """Return why a gateway cannot join the current members, or "" if it can."""
        for other in self.members.values():
            prefix = f"array {other.serial} serves it"
            if is_exclusive or self.exclusive_to:
                return f"{prefix}, and {_ONE_GATEWAY}"
            if same := set(other.groups) & set(member.groups):
                return f"{prefix} through portal group {min(same)}; use another tag here (--portal HOST:PORT,TAG)"
            for key, value in other.settings.items():
                if member.settings.get(key) != value:
                    return f"{prefix} with {key} = {json.dumps(value)}; all gateways must use the same value"
        return f"it has {MAX_GATEWAYS} gateways already" if len(self.members) >= MAX_GATEWAYS else ""

    @classmethod
    def decode(cls, text: JsonText) -> Self:
        """Parse the output of :meth:`encode`. Raises ValueError if it is malformed or has another format version."""
        try:
            return decode_json(cls, text)
        except ValueError as error:
            if _has_other_format(text):
                raise ValueError("it was written by another version of pairvol") from None
            raise ValueError(f"it is damaged: {error}") from None

    def validate(self) -> None:
        if self.format != FORMAT_VERSION:
            raise ValueError(f"unknown format {self.format}")


class _AnyRecord(Message, frozen=True):
    """The part of the gateway record that all format versions have."""

    format: int


def _has_other_format(text: JsonText) -> bool:
    try:
        return decode_json(_AnyRecord, text).format != FORMAT_VERSION
    except ValueError:
        return False
