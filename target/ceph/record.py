"""What the gateways of one Ceph image agree on: one value beside the image, which each compares and sets.

A *gateway* is an array that serves the image. Ceph gives each connection an address, by which a gateway is known as a
*client*: after a restart it is another one.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from storage_model.nexus import ITNexus
from storage_model.reservations.persistent import PersistentReservation
from storage_model.reservations.replicated import ReservationEffects, ReservationProposal, ReservationUpdate
from storage_model.standards.scsi_sense import AscAscq

FORMAT_VERSION = 1
MAX_GATEWAYS = 8
_NO_EFFECTS = ReservationEffects(ITNexus("", bytes(6)), 0)


@dataclass(frozen=True, slots=True)
class Member:
    """A gateway: its array's serial number, its target port groups, and the settings that all must have alike."""

    serial: str
    groups: list[int]
    settings: Mapping[str, object]


class GatewayHeartbeat(NamedTuple):
    """What a gateway says again and again, beside the record. ``version``: the record's that is in force there."""

    number: int
    version: int
    is_serving: bool


@dataclass(frozen=True, slots=True)
class GatewayRecord:
    """``members`` by client. The ``active`` one is to have the image's lock; "": whoever comes first."""

    version: int = 0
    members: Mapping[str, Member] = field(default_factory=dict)
    active: str = ""
    lockers: tuple[str, ...] = ()
    """The clients that may have the lock. That of anybody else is never broken."""
    size_bytes: int = 0
    block_length: int = 0
    paired_at: str = ""
    """The serial number of the array that mirrors the image, and so has it for itself."""
    reservation_update: ReservationProposal = field(
        default_factory=lambda: ReservationProposal(ReservationUpdate(), (0, 0), _NO_EFFECTS)
    )
    """The reservations, and what their latest change does to hosts."""
    parameters: str = "{}"
    """What hosts have set of the unit: an encoded ``UnitChange``."""
    reset: tuple[int, str, int] = (0, "", 0)
    """The latest one: its version, through which client it came, and its additional sense code."""
    operation: str = ""
    """A SANITIZE or FORMAT UNIT that has not succeeded yet: an encoded ``MediumOperation``."""

    @property
    def reservation(self) -> PersistentReservation:
        return self.reservation_update.update.state

    def with_reservation(
        self, state: PersistentReservation, effects: ReservationEffects = _NO_EFFECTS
    ) -> "GatewayRecord":
        """The record with another table of reservations."""
        before = self.reservation_update.update
        entry = ReservationUpdate(0, (before.number + 1) & 0xFFFFFFFF, state)
        return replace(self, reservation_update=ReservationProposal(entry, before.version, effects))

    def without_reserve(self, effects: ReservationEffects = _NO_EFFECTS) -> "GatewayRecord":
        """The record in which nobody holds the unit by RESERVE."""
        state = self.reservation
        return self if state.scsi2_holder is None else self.with_reservation(replace(state, holder=None), effects)

    def without_gateway(self, client: str) -> "GatewayRecord":
        """The record after a gateway has gone, and with it a RESERVE that came through it (SPC-2 5.5.1)."""
        if client not in self.members:
            return self
        holder = self.reservation.scsi2_holder
        record = self
        if holder and holder.target_port in self.members[client].groups:
            reset = ((holder, AscAscq.BUS_DEVICE_RESET_FUNCTION_OCCURRED),)  # its session may have outlasted that
            record = self.without_reserve(replace(_NO_EFFECTS, attentions=reset, aborts=frozenset({holder})))
        members = {each: member for each, member in self.members.items() if each != client}
        return replace(record, members=members, active="" if self.active == client else self.active)

    def with_locker(self, client: str) -> "GatewayRecord":
        """The record before that gateway takes the lock, which it has found free."""
        others = tuple(each for each in self.lockers if each != client)
        return replace(self, lockers=(*others[-2 * MAX_GATEWAYS :], client))

    def image_mismatch(self, member: Member, size_bytes: int, block_length: int) -> str:
        """Why the image is not what this gateway takes it for; "" if it is."""
        if size_bytes < self.size_bytes:
            return (
                f"it has {size_bytes} bytes, and was served with {self.size_bytes}: restore it, or rbd resize it back"
            )
        if self.block_length not in (0, block_length):
            return f"hosts know it with blocks of {self.block_length} bytes: give the volume block={self.block_length}"
        if self.paired_at not in ("", member.serial):
            return f"it is half of a pair at array {self.paired_at}, and so can have no other gateway"
        return ""

    def member_conflict(self, member: Member, *, paired: bool) -> str:
        """Why this gateway cannot serve beside those that do; "" if it can."""
        for other in self.members.values():
            there = f"array {other.serial} serves it"
            if paired or self.paired_at:
                return f"{there}, and half of a pair has one gateway only"
            if same := set(other.groups) & set(member.groups):
                return f"{there} through portal group {min(same)}: give this one another (--portal HOST:PORT,TAG)"
            for key, value in other.settings.items():
                if member.settings.get(key) != value:
                    return f"{there} with {key} = {json.dumps(value)}: all its gateways must"
        return f"it has {MAX_GATEWAYS} gateways already" if len(self.members) >= MAX_GATEWAYS else ""

    def encode(self) -> str:
        """One line of JSON."""
        members = {
            client: {"serial": each.serial, "groups": each.groups, "terms": each.settings}
            for client, each in self.members.items()
        }
        plain = {name: getattr(self, name) for name in self.__dataclass_fields__ if name != "reservation_update"}
        return json.dumps(
            plain | {"format": FORMAT_VERSION, "members": members, "table": self.reservation_update.encode()}
        )

    @classmethod
    def decode(cls, text: str) -> "GatewayRecord":
        """From :meth:`encode`'s form; raises ValueError on anything else."""
        try:
            values = json.loads(text)
            if values.pop("format") != FORMAT_VERSION:
                raise ValueError("it was written by a later version of pairvol")
            values["members"] = {
                client: Member(each["serial"], each["groups"], each["terms"])
                for client, each in values["members"].items()
            }
            values["lockers"], values["reset"] = tuple(values["lockers"]), tuple(values["reset"])
            values["reservation_update"] = ReservationProposal.decode(values.pop("table"))
            return cls(**values)
        except (KeyError, TypeError, AttributeError) as error:
            raise ValueError(f"it is damaged: {error!r}") from None
