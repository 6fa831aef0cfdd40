"""The persistent reservation of a pair: one table, the same at both arrays, changed by numbered entries.

The array that serialises the pair makes an entry out of an order and votes for it durably; from then on it lets in
only whom the tables before and after the entry both let in. The other array's vote, durable as well, decides it, so
that its own table is never in doubt. An entry that was voted for is never taken back, but where the other array has
said that it does not vote for it. So what either array lets in, the other one does not contradict, whatever is lost.
"""

import json
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

from storage_model.nexus import ITNexus
from storage_model.reservations.persistent import PersistentReservation, decode_nexus, encode_nexus
from storage_model.standards.scsi_sense import AscAscq

SECOND_ARRAY_PORT_OFFSET = 0x8000
"""Added to the relative target ports of the array with the higher serial number, which are below that: in the pair's
table, equal ports of the two arrays are different ones."""

T = TypeVar("T")


def target_port_offset(serial: str, other_serial: str) -> int:
    """What is added to the relative target ports of the array ``serial`` in the table of a pair."""
    return 0 if serial < other_serial else SECOND_ARRAY_PORT_OFFSET


@dataclass(frozen=True, slots=True)
class ReservationUpdate:
    """The table after a change. ``epoch`` is the pair's when it was made; ``number`` counts the changes of the pair."""

    epoch: int = 0
    number: int = 0
    state: PersistentReservation = field(default_factory=PersistentReservation)

    @property
    def version(self) -> tuple[int, int]:
        """Greater in a later entry, also where an operator let one array go on alone."""
        return self.epoch, self.number

    def encode(self) -> str:
        """One line of JSON: the form in the metadata store and on the link."""
        state = self.state
        return json.dumps([self.epoch, self.number, state.generation, state.aptpl, state.encode()])

    @classmethod
    def decode(cls, text: str) -> "ReservationUpdate":
        """From :meth:`encode`'s form; raises ValueError on anything else."""
        return _decode_json("reservation entry", text, _parse_update)


@dataclass(frozen=True, slots=True)
class ReservationEffects:
    """What comes of an entry beside the table: unit attentions, and whose commands PREEMPT AND ABORT aborts.

    All but the command itself: that of ``requester`` with ``tag``.
    """

    requester: ITNexus
    tag: int
    attentions: tuple[tuple[ITNexus, AscAscq], ...] = ()
    aborts: frozenset[ITNexus] = frozenset()


@dataclass(frozen=True, slots=True)
class ReservationProposal:
    """An entry that its maker has voted for. ``after`` is the order of the entry before it."""

    update: ReservationUpdate
    previous_version: tuple[int, int]
    effects: ReservationEffects

    def encode(self) -> str:
        """One line of JSON: the form in the metadata store and on the link."""
        effects = self.effects
        return json.dumps(
            {
                "entry": self.update.encode(),
                "after": self.previous_version,
                "requester": encode_nexus(effects.requester),
                "tag": effects.tag,
                "attentions": [[*encode_nexus(nexus), int(code)] for nexus, code in effects.attentions],
                "aborts": [encode_nexus(nexus) for nexus in effects.aborts],
            }
        )

    @classmethod
    def decode(cls, text: str) -> "ReservationProposal":
        """From :meth:`encode`'s form; raises ValueError on anything else."""
        return _decode_json("reservation proposal", text, _parse_proposal)


@dataclass(frozen=True, slots=True)
class ReservationRecord:
    """What one array durably knows: the table in force, and its own vote for the next entry while that is undecided."""

    committed: ReservationUpdate = field(default_factory=ReservationUpdate)
    prepared: ReservationProposal | None = None

    @property
    def is_in_use(self) -> bool:
        """True if anybody is registered, or holds it by RESERVE; or may."""
        return any(entry.state.is_in_use for entry in self.updates)

    @property
    def updates(self) -> tuple[ReservationUpdate, ...]:
        """That in force, and the one that may be; the latest first."""
        return (self.committed,) if self.prepared is None else (self.prepared.update, self.committed)

    @property
    def scsi2_reserve_update(self) -> ReservationUpdate | None:
        """The entry by which somebody holds the pair by RESERVE, or may."""
        return next((entry for entry in self.updates if entry.state.scsi2_holder is not None), None)


def translate_ports(state: PersistentReservation, base: int) -> PersistentReservation:
    """The table with the ports of the array whose first port is ``base`` as its hosts know them.

    The other array's are above 8000h. The same function leads back.
    """
    if not base:
        return state
    return replace(
        state,
        registrations={translate_nexus(nexus, base): made for nexus, made in state.registrations.items()},
        holder=None if state.holder is None else translate_nexus(state.holder, base),
    )


def translate_nexus(nexus: ITNexus, base: int) -> ITNexus:
    """See :func:`translate_ports`."""
    return replace(nexus, target_port=nexus.target_port ^ base)


def infer_unit_attentions(
    old: PersistentReservation, new: PersistentReservation
) -> tuple[tuple[tuple[ITNexus, AscAscq], ...], frozenset[ITNexus]]:
    """The unit attentions of changes that are only known by their outcome, and who lost its registration, or what it
    held by RESERVE, by them."""
    lost = frozenset(old.registrations.keys() - new.registrations.keys())
    attentions = [(nexus, AscAscq.REGISTRATIONS_PREEMPTED) for nexus in lost]
    if old.scsi2_holder not in (None, new.scsi2_holder):
        lost |= {old.scsi2_holder}
        attentions.append((old.scsi2_holder, AscAscq.RESERVATIONS_PREEMPTED))
    if old.reservation_type not in (None, new.reservation_type):
        kept = old.registrations.keys() & new.registrations.keys()
        attentions += [(nexus, AscAscq.RESERVATIONS_RELEASED) for nexus in kept if not new.is_holder(nexus)]
    return tuple(attentions), lost


def _decode_json(what: str, text: str, read: Callable[[Any], T]) -> T:
    try:
        return read(json.loads(text))
    except (KeyError, TypeError, ValueError, AttributeError, OverflowError, RecursionError) as error:
        raise ValueError(f"not a {what}: {text[:80]!r}: {error!r}") from None


def _parse_update(fields: Any) -> ReservationUpdate:
    epoch, number, generation, aptpl, table = fields
    if not all(isinstance(each, int) and 0 <= each <= 0xFFFFFFFF for each in (epoch, number, generation)):
        raise ValueError("a number has 32 bits")
    state = replace(PersistentReservation.decode(table), generation=generation, aptpl=bool(aptpl))
    return ReservationUpdate(epoch, number, state)


def _parse_proposal(fields: Any) -> ReservationProposal:
    epoch, number = fields["after"]
    effects = ReservationEffects(
        decode_nexus(*fields["requester"]),
        int(fields["tag"]),
        tuple((decode_nexus(*nexus), AscAscq(code)) for *nexus, code in fields["attentions"]),
        frozenset(decode_nexus(*nexus) for nexus in fields["aborts"]),
    )
    return ReservationProposal(ReservationUpdate.decode(fields["entry"]), (int(epoch), int(number)), effects)
