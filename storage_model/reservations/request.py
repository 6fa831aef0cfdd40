"""A PERSISTENT RESERVE OUT request and its mapping to a reservation state change (SPC-4 5.13, 6.16).

A request is a serialisable value, because the peer may execute it instead of the array that received it. Each array
adds its own offset to relative target ports to keep them distinct.
"""

from collections.abc import Callable, Collection
from dataclasses import replace
from enum import IntEnum
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import force_setattr

from storage_model.errors import CheckCondition
from storage_model.formats import Stored, Uint8, required
from storage_model.nexus import ITNexus
from storage_model.reservations.persistent import PersistentReservation, ReservationChange
from storage_model.reservations.unit import VoidTest
from storage_model.standards.scsi_cdb import PrOutAction
from storage_model.standards.scsi_persistent_reservation import (
    MAXIMUM_LIST_LENGTH,
    BasicParameters,
    MoveParameters,
    TransportId,
    decode_move_destination,
    decode_transport_ids,
)
from storage_model.standards.scsi_sense import AscAscq, SenseKey

type IsidLookup = Callable[[TransportId], Collection[bytes]]
"""A function that returns the ISIDs of the known ports of an initiator device (SPC-4 7.6.4.6)."""

_Action = PrOutAction
_FLAGS_BYTE = 20
_MOVE_FLAGS_BYTE = 17
_TARGET_PORT_BYTE = 18
_MOVE_TRANSPORT_ID_BYTE = 24
_FIRST_TRANSPORT_ID_BYTE = 28

ADMINISTRATOR_NEXUS = ITNexus("", bytes(6), 0)
"""The sender of an administrator's CLEAR, which needs no key. No host can log in without an initiator name."""


class Scsi2Action(IntEnum):
    """Pseudo service actions for the SCSI-2 reservations of an active/active pair, which SPC-4 does not define."""

    RESERVE = 0x20
    RELEASE = 0x21
    END = 0x22
    """Release the SCSI-2 reservation after a reset or after the loss of the holder's session.

    The request's ``tag`` is the number of the update that made the reservation. If a later update has been committed,
    the request has no effect.
    """


if TYPE_CHECKING:
    type _AnyAction = PrOutAction | Scsi2Action
else:
    _AnyAction = int  # msgspec cannot decode a union of two enums, so PrOutRequest.validate selects one


class PrOutRequest(Stored, frozen=True):
    """One reservation request from a host.

    ``nexus`` and ``target_ports`` (all ports of the target) use the receiving array's local port numbers. Their
    exclusive or with ``port_offset`` is used in the reservation state. ``tag`` is the task tag of the command.
    """

    label = "reservation request"

    nexus: ITNexus
    tag: int
    service_action: _AnyAction
    scope_and_type: Uint8 = required(0)
    parameter_list: bytes = required(b"")
    target_ports: tuple[int, ...] = required(())
    port_offset: int = required(0)

    @property
    def requester(self) -> ITNexus:
        """The requesting nexus as it appears in the reservation state, with ``port_offset`` applied."""
        return self._make_nexus(self.nexus.initiator_name, self.nexus.isid, self.nexus.target_port)

    def parse_action(
        self, isids: IsidLookup, is_void: VoidTest | None = None
    ) -> tuple[Callable[[PersistentReservation], ReservationChange | None], int]:
        """Parse the parameter list. Return a function that applies this request to a ``PersistentReservation``.

        The second return value is the offset of the APTPL bit's byte in the parameter list, for error reports. This
        method raises ``CheckCondition`` only for an invalid parameter list length. The returned function raises it for
        all other errors, and returns None for RESERVATION CONFLICT. A RESERVE replaces a reservation that ``is_void``.
        """
        if isinstance(self.service_action, Scsi2Action):
            return self._apply_scsi2, 0
        if self.service_action is _Action.CLEAR and self.nexus == ADMINISTRATOR_NEXUS:
            return lambda state: state.clear_unchecked(self.requester), 0

        data = self.parameter_list
        length = len(self.parameter_list)
        if length > MAXIMUM_LIST_LENGTH:
            raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.PARAMETER_LIST_LENGTH_ERROR)

        if self.service_action is _Action.REGISTER_AND_MOVE:
            return partial(self._apply_move, isids, MoveParameters.decode(data)), _MOVE_FLAGS_BYTE

        parameters = BasicParameters.decode(data)
        if self.service_action is _Action.REGISTER and parameters.spec_i_pt and length < _FIRST_TRANSPORT_ID_BYTE:
            raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.PARAMETER_LIST_LENGTH_ERROR)
        return partial(self._apply_basic, isids, is_void, parameters), _FLAGS_BYTE

    def _apply_scsi2(self, state: PersistentReservation) -> ReservationChange | None:
        match self.service_action:
            case Scsi2Action.RESERVE:
                return state.scsi2_reserve(self.requester)
            case Scsi2Action.RELEASE:
                return state.scsi2_release(self.requester)
            case _:  # END
                return ReservationChange(state if state.scsi2_holder is None else replace(state, holder=None))

    def _apply_basic(
        self, isids: IsidLookup, is_void: VoidTest | None, parameters: BasicParameters, state: PersistentReservation
    ) -> ReservationChange | None:
        """Apply a PR OUT service action other than REGISTER AND MOVE. Return None for RESERVATION CONFLICT."""
        nexus = self.requester
        action = self.service_action
        scope = self.scope_and_type >> 4
        type_code = self.scope_and_type & 0x0F

        if action in (_Action.REGISTER, _Action.REGISTER_AND_IGNORE_EXISTING_KEY):
            # The XOR with ``port_offset`` below converts each port to its number in the reservation state.
            ports = self.target_ports if parameters.all_tg_pt else None
            resolve_named = partial(self._resolve_transport_ids, isids, parameters.transport_ids, ports)
            return state.register(
                nexus,
                parameters.key,
                parameters.action_key,
                aptpl=parameters.aptpl,
                ignore_key=action is _Action.REGISTER_AND_IGNORE_EXISTING_KEY,
                ports=None if ports is None else [self.port_offset ^ port for port in ports],
                named=resolve_named if parameters.spec_i_pt else None,
            )

        # Each action checks the key too, but RESERVATION CONFLICT must take precedence over a misplaced SPEC_I_PT.
        if not state.is_registered_with(nexus, parameters.key):
            return None
        if parameters.spec_i_pt:
            raise _invalid_parameter(_FLAGS_BYTE)  # SPC-4 6.16.3

        match action:
            case _Action.RESERVE:
                change = state.reserve(nexus, parameters.key, scope, type_code)
                if change is None and is_void is not None and is_void(state, nexus):
                    released = replace(state, reservation_type=None, holder=None)
                    return released.reserve(nexus, parameters.key, scope, type_code)
                return change
            case _Action.RELEASE:
                return state.release(nexus, parameters.key, scope, type_code)
            case _Action.CLEAR:
                return state.clear(nexus, parameters.key)
            case _:  # PREEMPT, PREEMPT AND ABORT
                return state.preempt(nexus, parameters.key, parameters.action_key, scope, type_code)

    def _apply_move(
        self, isids: IsidLookup, parameters: MoveParameters, state: PersistentReservation
    ) -> ReservationChange | None:
        return state.move(
            self.requester,
            parameters.key,
            parameters.action_key,
            aptpl=parameters.aptpl,
            unregister=parameters.unregister,
            named=partial(self._resolve_destination, isids, parameters),
        )

    def _resolve_transport_ids(self, isids: IsidLookup, data: bytes, ports: Collection[int] | None) -> list[ITNexus]:
        """Return the I_T nexuses for the TransportIDs in ``data``, for REGISTER with SPEC_I_PT (SPC-4 table 69).

        Each initiator port is combined with each target port in ``ports``. If ``ports`` is None, it is combined with
        the target port that received the command.
        """
        nexuses = []
        for name in decode_transport_ids(data, _FIRST_TRANSPORT_ID_BYTE):
            found = _resolve_isids(isids, name)
            if not found:
                raise _invalid_parameter(_FIRST_TRANSPORT_ID_BYTE)
            for port in (self.nexus.target_port,) if ports is None else ports:
                nexuses += [self._make_nexus(name.initiator_name, isid, port) for isid in found]
        return nexuses

    def _resolve_destination(self, isids: IsidLookup, parameters: MoveParameters) -> list[ITNexus]:
        """Return the destination of REGISTER AND MOVE. A name without an ISID must match exactly one known port."""
        name = decode_move_destination(parameters.transport_id)
        if parameters.relative_target_port not in self.target_ports:
            raise _invalid_parameter(_TARGET_PORT_BYTE)
        found = _resolve_isids(isids, name)
        if len(found) != 1:
            raise _invalid_parameter(_MOVE_TRANSPORT_ID_BYTE)
        return [self._make_nexus(name.initiator_name, isid, parameters.relative_target_port) for isid in found]

    def _make_nexus(self, initiator_name: str, isid: bytes, target_port: int) -> ITNexus:
        return ITNexus(initiator_name, isid, self.port_offset ^ target_port)

    def validate(self) -> None:
        actions = Scsi2Action if self.service_action >= min(Scsi2Action) else PrOutAction
        force_setattr(self, "service_action", actions(self.service_action))
        own_port = self.port_offset + self.nexus.target_port  # unlike ``target_ports``, it cannot be one of the peer's
        if not all(0 <= port <= 0xFFFF for port in (own_port, self.port_offset, *self.target_ports)):
            raise ValueError("a relative target port does not fit in sixteen bits")


def _resolve_isids(isids: IsidLookup, name: TransportId) -> Collection[bytes]:
    return [name.isid] if name.isid is not None else isids(name)


def _invalid_parameter(byte: int) -> CheckCondition:
    return CheckCondition(
        SenseKey.ILLEGAL_REQUEST,
        AscAscq.INVALID_FIELD_IN_PARAMETER_LIST,
        field_pointer=byte,
        in_parameter_list=True,
    )
