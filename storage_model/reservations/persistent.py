"""The persistent reservation state machine of one logical unit (SPC-4 5.13).

States are immutable. Each request method returns a ``ReservationChange``, returns None for RESERVATION CONFLICT, or
raises ``CheckCondition``. The caller persists the new state if necessary, applies it and establishes the unit
attentions.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import Any

from msgspec.structs import force_setattr

from storage_model.errors import CheckCondition
from storage_model.formats import RecordMap, Stored, Uint32, required
from storage_model.nexus import ITNexus
from storage_model.standards.named_code import NamedCode
from storage_model.standards.scsi_sense import AscAscq, SenseKey

MAXIMUM_REGISTRATIONS = 1024
"""Registration limit per LU. Further ones fail with INSUFFICIENT REGISTRATION RESOURCES (SPC-4 5.13.7)."""

# of the CDB
_SERVICE_ACTION_BYTE = 1
_SCOPE_AND_TYPE_BYTE = 2
_ACTION_KEY_BYTE = 8  # of the parameter list
_SPEC_I_PT_BYTE = 20
_SPEC_I_PT_BIT = 3
_FIRST_TRANSPORT_ID_BYTE = 28
_MOVE_TRANSPORT_ID_BYTE = 24


class ReservationType(NamedCode):
    """The TYPE field of a persistent reservation (SPC-4 table 206)."""

    WRITE_EXCLUSIVE = 0x1
    EXCLUSIVE_ACCESS = 0x3
    WRITE_EXCLUSIVE_REGISTRANTS_ONLY = 0x5
    EXCLUSIVE_ACCESS_REGISTRANTS_ONLY = 0x6
    WRITE_EXCLUSIVE_ALL_REGISTRANTS = 0x7
    EXCLUSIVE_ACCESS_ALL_REGISTRANTS = 0x8

    @property
    def is_all_registrants(self) -> bool:
        """True if every registrant is a reservation holder (SPC-4 5.13.10)."""
        return self in _ALL_REGISTRANTS

    @property
    def is_registrants_only(self) -> bool:
        return self in _REGISTRANTS_ONLY

    @property
    def admits_registrants(self) -> bool:
        """True if registrants have the same access as the holder ("RR" in SPC-4 table 65)."""
        return self in _REGISTRANTS_ONLY or self in _ALL_REGISTRANTS

    @property
    def is_exclusive_access(self) -> bool:
        """True if the reservation excludes reads as well as writes."""
        return self in _EXCLUSIVE_ACCESS

    def __str__(self) -> str:
        return self.name.replace("_", " ").lower()


_ALL_REGISTRANTS = frozenset(
    {ReservationType.WRITE_EXCLUSIVE_ALL_REGISTRANTS, ReservationType.EXCLUSIVE_ACCESS_ALL_REGISTRANTS}
)
_REGISTRANTS_ONLY = frozenset(
    {ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY, ReservationType.EXCLUSIVE_ACCESS_REGISTRANTS_ONLY}
)
_EXCLUSIVE_ACCESS = frozenset(
    {
        ReservationType.EXCLUSIVE_ACCESS,
        ReservationType.EXCLUSIVE_ACCESS_REGISTRANTS_ONLY,
        ReservationType.EXCLUSIVE_ACCESS_ALL_REGISTRANTS,
    }
)


class Registration(Stored, frozen=True):
    """The reservation key of one nexus. ``all_target_ports`` is True if it was registered with ALL_TG_PT."""

    key: int
    all_target_ports: bool = required(False)


@dataclass(frozen=True, slots=True)
class ReservationChange:
    """The result of a reservation request: the new state and its side effects.

    ``attentions`` are the unit attentions to establish, by nexus. ``preempted`` are the nexuses whose reservation or
    registration was preempted; PREEMPT AND ABORT aborts their commands (SPC-4 5.13.11.2.6).
    """

    state: PersistentReservation
    attentions: tuple[tuple[ITNexus, AscAscq], ...] = ()
    preempted: frozenset[ITNexus] = frozenset()


type TransportIdResolver = Callable[[], Collection[ITNexus]]
"""A function that returns the nexuses named by the TransportIDs of a parameter list, or raises ``CheckCondition``.

It is called only after the conflict check, because RESERVATION CONFLICT takes precedence over errors in the list.
"""


def _illegal_request(asc_ascq: AscAscq, byte: int, bit: int | None = None, *, in_list: bool = True) -> CheckCondition:
    return CheckCondition(
        SenseKey.ILLEGAL_REQUEST, asc_ascq, field_pointer=byte, bit_pointer=bit, in_parameter_list=in_list
    )


def _parse_type(scope: int, type_code: int) -> ReservationType:
    """Return the reservation type. Raises ``CheckCondition`` for an unknown type or non-LU scope (SPC-4 6.15.3.3)."""
    if scope:
        raise _illegal_request(AscAscq.INVALID_FIELD_IN_CDB, _SCOPE_AND_TYPE_BYTE, 7, in_list=False)
    try:
        return ReservationType(type_code)
    except ValueError:
        raise _illegal_request(AscAscq.INVALID_FIELD_IN_CDB, _SCOPE_AND_TYPE_BYTE, 3, in_list=False) from None


class PersistentReservation(Stored, frozen=True):
    """The registrations and the persistent reservation of one logical unit, as an immutable value.

    ``holder`` is None if there is no reservation or if its type is all registrants. A ``holder`` without a
    ``reservation_type`` holds an active/active pair by SCSI-2 RESERVE; there are then no registrations.

    ``generation`` is PRGENERATION. ``aptpl`` is the APTPL bit of the latest registration, which is reported as PTPL_A.
    """

    registrations: RecordMap[ITNexus, Registration] = required({})
    reservation_type: ReservationType | None = required(None)
    holder: ITNexus | None = required(None)
    generation: Uint32 = required(0)
    aptpl: bool = required(False)

    def __post_init__(self) -> None:
        if isinstance(self.registrations, dict):
            force_setattr(self, "registrations", MappingProxyType(self.registrations))

    def __str__(self) -> str:
        if self.scsi2_holder is not None:
            return f"held by {self.scsi2_holder}, by RESERVE"
        kind = self.reservation_type
        held = "not reserved" if kind is None else f"{kind} held by {self.holder or 'all registrants'}"
        return f"{len(self.registrations)} registered, {held}"

    @property
    def scsi2_holder(self) -> ITNexus | None:
        """The nexus that holds a replicated SCSI-2 reservation, or None."""
        return self.holder if self.reservation_type is None else None

    @property
    def is_in_use(self) -> bool:
        """True if there is a registration or a SCSI-2 reservation."""
        return bool(self.registrations) or self.holder is not None

    @property
    def holders(self) -> Collection[ITNexus]:
        """The nexuses that hold the persistent reservation (SPC-4 5.13.10)."""
        if self.reservation_type is None:
            return ()
        return self.registrations.keys() if self.holder is None else (self.holder,)

    def is_holder(self, nexus: ITNexus) -> bool:
        """Return True if the nexus is a reservation holder (SPC-4 5.13.10). Sharing the holder's key is not enough."""
        if self.reservation_type is None:
            return False
        if self.reservation_type.is_all_registrants:
            return nexus in self.registrations
        return nexus == self.holder

    def grants_access(self, nexus: ITNexus) -> bool:
        """Return True if the persistent reservation allows ``nexus`` to read and write.

        That is the case for a holder, and for any registrant if the type is Registrants Only or All Registrants. Such a
        nexus gets RESERVATION CONFLICT only in the cases of SPC-4 table 66.
        """
        if self.is_holder(nexus):
            return True
        return (
            self.reservation_type is not None
            and self.reservation_type.admits_registrants
            and nexus in self.registrations
        )

    @property
    def holder_key(self) -> int:
        """The key that READ RESERVATION reports: the holder's, or 0 for an all registrants type (SPC-4 5.13.10)."""
        return 0 if self.holder is None else self.registrations[self.holder].key

    def is_registered_with(self, nexus: ITNexus, key: int) -> bool:
        """Return True if the nexus is registered and ``key`` is its reservation key (SPC-4 6.16.3)."""
        registration = self.registrations.get(nexus)
        return registration is not None and registration.key == key

    def _next_generation(self, **changes: Any) -> PersistentReservation:
        return replace(self, generation=(self.generation + 1) & 0xFFFFFFFF, **changes)

    def register(
        self,
        nexus: ITNexus,
        key: int,
        action_key: int,
        *,
        aptpl: bool = False,
        ignore_key: bool = False,
        ports: Collection[int] | None = None,
        named: TransportIdResolver | None = None,
    ) -> ReservationChange | None:
        """Execute REGISTER or REGISTER AND IGNORE EXISTING KEY (SPC-4 tables 67 to 69). Raises CheckCondition.

        An ``action_key`` of 0 unregisters. ``ports`` lists all target ports if ALL_TG_PT is set; the request then
        applies to all of them or to none. ``named`` resolves the TransportIDs if SPEC_I_PT is set. Returns None for
        RESERVATION CONFLICT.
        """
        nexuses = [nexus]
        if ports is not None:
            nexuses = [replace(nexus, target_port=port) for port in {*ports, nexus.target_port}]

        is_registered = nexus in self.registrations
        if not ignore_key:
            has_right_key = self.is_registered_with(nexus, key) if is_registered else key == 0
            if not has_right_key:
                return None
            if any(other in self.registrations and not self.is_registered_with(other, key) for other in nexuses):
                return None
        # SPEC_I_PT is valid only in a plain REGISTER from an unregistered nexus.
        if named is not None and (ignore_key or is_registered):
            raise _illegal_request(AscAscq.INVALID_FIELD_IN_PARAMETER_LIST, _SPEC_I_PT_BYTE, _SPEC_I_PT_BIT)

        if not action_key:
            return self._unregister(nexus, [other for other in nexuses if other in self.registrations], aptpl)

        if named is not None:
            nexuses += self._check_unregistered(nexuses, named())
        registration = Registration(action_key, all_target_ports=ports is not None)
        registrations = self._merge_registrations(dict.fromkeys(nexuses, registration))
        return ReservationChange(self._next_generation(registrations=registrations, aptpl=aptpl))

    def _check_unregistered(self, nexuses: Collection[ITNexus], named: Collection[ITNexus]) -> list[ITNexus]:
        """Return the nexuses that REGISTER with SPEC_I_PT adds: those in ``named`` that are not in ``nexuses``.

        Raises ``CheckCondition`` if any of them is already registered (SPC-4 table 67, footnote b).
        """
        others = [other for other in dict.fromkeys(named) if other not in nexuses]
        if any(other in self.registrations for other in others):
            raise _illegal_request(AscAscq.INVALID_FIELD_IN_PARAMETER_LIST, _FIRST_TRANSPORT_ID_BYTE)
        return others

    def _merge_registrations(
        self, added: Mapping[ITNexus, Registration], removed: Collection[ITNexus] = ()
    ) -> dict[ITNexus, Registration]:
        registrations = {**self.registrations, **added}
        for nexus in removed:
            registrations.pop(nexus, None)
        if len(registrations) > MAXIMUM_REGISTRATIONS:
            raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.INSUFFICIENT_REGISTRATION_RESOURCES)
        return registrations

    def _unregister(self, nexus: ITNexus, leaving: Collection[ITNexus], aptpl: bool) -> ReservationChange:
        """Unregister the nexuses in ``leaving`` (SPC-4 5.13.11.2.3). An empty list is a no-op (tables 67 and 68)."""
        if not leaving:
            return ReservationChange(self)
        left = self._without_registrations(leaving)
        attentions: tuple[tuple[ITNexus, AscAscq], ...] = ()
        released = self.reservation_type is not None and left.reservation_type is None
        if released and self.reservation_type is not None and self.reservation_type.is_registrants_only:
            attentions = _unit_attentions(left.registrations, nexus, AscAscq.RESERVATIONS_RELEASED)
        return ReservationChange(left._next_generation(aptpl=aptpl), attentions)

    def _without_registrations(self, leaving: Collection[ITNexus]) -> PersistentReservation:
        """Return the state without these registrations, and without the reservation if no holder remains.

        See SPC-4 table 71.
        """
        remaining = {nexus: registration for nexus, registration in self.registrations.items() if nexus not in leaving}
        if self.reservation_type is None:
            has_holder = False
        elif self.reservation_type.is_all_registrants:
            has_holder = bool(remaining)
        else:
            has_holder = self.holder in remaining

        if has_holder:
            return replace(self, registrations=remaining)
        return replace(self, registrations=remaining, reservation_type=None, holder=None)

    def reserve(self, nexus: ITNexus, key: int, scope: int, type_code: int) -> ReservationChange | None:
        """Execute the RESERVE service action (SPC-4 5.13.9)."""
        if not self.is_registered_with(nexus, key):
            return None
        if self.reservation_type is not None:
            same = scope == 0 and type_code == self.reservation_type
            return ReservationChange(self) if same and self.is_holder(nexus) else None
        return ReservationChange(self._with_holder(nexus, _parse_type(scope, type_code)))

    def _with_holder(self, nexus: ITNexus, reservation_type: ReservationType) -> PersistentReservation:
        holder = None if reservation_type.is_all_registrants else nexus
        return replace(self, reservation_type=reservation_type, holder=holder)

    def release(self, nexus: ITNexus, key: int, scope: int, type_code: int) -> ReservationChange | None:
        """Execute the RELEASE service action (SPC-4 5.13.11.2.2). Raises CheckCondition."""
        if not self.is_registered_with(nexus, key):
            return None
        if self.reservation_type is None or not self.is_holder(nexus):
            return ReservationChange(self)
        if scope:
            raise _illegal_request(AscAscq.INVALID_FIELD_IN_CDB, _SCOPE_AND_TYPE_BYTE, 7, in_list=False)
        if type_code != self.reservation_type:
            raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.INVALID_RELEASE_OF_PERSISTENT_RESERVATION)
        attentions: tuple[tuple[ITNexus, AscAscq], ...] = ()
        if self.reservation_type.admits_registrants:
            attentions = _unit_attentions(self.registrations, nexus, AscAscq.RESERVATIONS_RELEASED)
        return ReservationChange(replace(self, reservation_type=None, holder=None), attentions)

    def clear(self, nexus: ITNexus, key: int) -> ReservationChange | None:
        """Execute the CLEAR service action: remove the reservation and all registrations (SPC-4 5.13.11.2.7)."""
        return self.clear_unchecked(nexus) if self.is_registered_with(nexus, key) else None

    def clear_unchecked(self, nexus: ITNexus) -> ReservationChange:
        """Execute CLEAR for ``nexus``, which need not be registered. A SCSI-2 reservation stays."""
        if not self.registrations:
            return ReservationChange(self)
        attentions = _unit_attentions(self.registrations, nexus, AscAscq.RESERVATIONS_PREEMPTED)
        return ReservationChange(
            self._next_generation(registrations={}, reservation_type=None, holder=None), attentions
        )

    def preempt(
        self, nexus: ITNexus, key: int, action_key: int, scope: int, type_code: int
    ) -> ReservationChange | None:
        """Execute PREEMPT or the state change of PREEMPT AND ABORT (SPC-4 table 72). Raises CheckCondition.

        The reservation is replaced if ``action_key`` is the holder's key, or 0 for an all registrants type. Otherwise
        only the registrations with that key are removed. Returns None for RESERVATION CONFLICT.
        """
        if not self.is_registered_with(nexus, key):
            return None

        if self.reservation_type is not None:
            if self.reservation_type.is_all_registrants:
                if not action_key:
                    return self._replace_reservation(nexus, 0, scope, type_code)
            elif not action_key:
                raise _illegal_request(AscAscq.INVALID_FIELD_IN_PARAMETER_LIST, _ACTION_KEY_BYTE)
            elif action_key == self.holder_key:
                return self._replace_reservation(nexus, action_key, scope, type_code)

        lost = self._nexuses_with_key(action_key)
        if not lost:
            return None
        attentions = _unit_attentions(lost, nexus, AscAscq.REGISTRATIONS_PREEMPTED)
        return ReservationChange(self._without_registrations(lost)._next_generation(), attentions, lost)

    def _nexuses_with_key(self, key: int) -> frozenset[ITNexus]:
        return frozenset(nexus for nexus, registration in self.registrations.items() if registration.key == key)

    def _replace_reservation(self, nexus: ITNexus, action_key: int, scope: int, type_code: int) -> ReservationChange:
        """Preempt the reservation (SPC-4 5.13.11.2.4.3).

        The requester stays registered even if it names its own key.
        """
        reservation_type = _parse_type(scope, type_code)
        preempted = self._nexuses_with_key(action_key) if action_key else frozenset(self.registrations)
        remaining = {
            other: registration
            for other, registration in self.registrations.items()
            if other == nexus or other not in preempted
        }

        attentions = _unit_attentions(preempted, nexus, AscAscq.REGISTRATIONS_PREEMPTED)
        if reservation_type is not self.reservation_type:
            attentions += _unit_attentions(remaining, nexus, AscAscq.RESERVATIONS_RELEASED)

        state = self._next_generation(registrations=remaining)._with_holder(nexus, reservation_type)
        return ReservationChange(state, attentions, preempted)

    def move(
        self, nexus: ITNexus, key: int, action_key: int, *, aptpl: bool, unregister: bool, named: TransportIdResolver
    ) -> ReservationChange | None:
        """Execute REGISTER AND MOVE (SPC-4 5.13.8, table 70). ``named`` returns the single destination nexus.

        Returns None for RESERVATION CONFLICT. Raises CheckCondition.
        """
        if not self.is_registered_with(nexus, key):
            return None
        if self.reservation_type is None:
            raise _illegal_request(AscAscq.INVALID_FIELD_IN_CDB, _SERVICE_ACTION_BYTE, 4, in_list=False)
        if self.holder != nexus:
            return None  # includes all registrants types, which cannot be moved

        if not action_key:
            raise _illegal_request(AscAscq.INVALID_FIELD_IN_PARAMETER_LIST, _ACTION_KEY_BYTE)
        (destination,) = named()
        if (destination.initiator_name, destination.isid) == (nexus.initiator_name, nexus.isid):
            raise _illegal_request(AscAscq.INVALID_FIELD_IN_PARAMETER_LIST, _MOVE_TRANSPORT_ID_BYTE)

        leaving = (nexus,) if unregister else ()
        registrations = self._merge_registrations({destination: Registration(action_key)}, leaving)
        return ReservationChange(self._next_generation(registrations=registrations, holder=destination, aptpl=aptpl))

    def scsi2_reserve(self, nexus: ITNexus) -> ReservationChange | None:
        """Execute SCSI-2 RESERVE for an active/active pair (SPC-2 7.21). Return None for RESERVATION CONFLICT.

        If registrations exist, the command has no effect, and succeeds only for a nexus to which the persistent
        reservation grants access.

        A repeated RESERVE by the holder returns a new state object, so that it is replicated as a new update. This
        renews the reservation: one that dates from before a restart of the holder's array expires.
        """
        if self.registrations:
            return ReservationChange(self) if self.grants_access(nexus) else None
        return ReservationChange(replace(self, holder=nexus)) if self.holder in (None, nexus) else None

    def scsi2_release(self, nexus: ITNexus) -> ReservationChange | None:
        """Execute SCSI-2 RELEASE for an active/active pair. Only that of the holder has an effect (SPC-2 7.18)."""
        if self.registrations:
            return ReservationChange(self) if self.grants_access(nexus) else None
        return ReservationChange(replace(self, holder=None) if self.holder == nexus else self)

    def validate(self) -> None:
        """Raise ``ValueError`` if no sequence of requests could have produced this state."""
        if len(self.registrations) > MAXIMUM_REGISTRATIONS:
            raise ValueError(f"{len(self.registrations)} registrations exceed the limit of {MAXIMUM_REGISTRATIONS}")
        if not all(0 < registration.key < 1 << 64 for registration in self.registrations.values()):
            raise ValueError("invalid registration: its reservation key must be nonzero and fit in eight bytes")

        if self.scsi2_holder is not None:
            if self.registrations:
                raise ValueError("a SCSI-2 reservation cannot coexist with registrations")
            return

        needs_holder = self.reservation_type is not None and not self.reservation_type.is_all_registrants
        is_holder_valid = self.holder in self.registrations if needs_holder else self.holder is None
        if not is_holder_valid:
            raise ValueError(
                "invalid persistent reservation: the holder is not registered or does not match the reservation type"
            )
        if self.reservation_type is not None and not self.registrations:
            raise ValueError("invalid persistent reservation: a reservation is held, but no I_T nexus is registered")


def _unit_attentions(
    nexuses: Iterable[ITNexus], but: ITNexus, condition: AscAscq
) -> tuple[tuple[ITNexus, AscAscq], ...]:
    return tuple((nexus, condition) for nexus in nexuses if nexus != but)
