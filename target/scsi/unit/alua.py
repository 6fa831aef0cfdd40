"""ALUA: the access states of target port groups, and the commands allowed in each state (SPC-4 5.15.2).

Each target port forms its own group with the same number, and the state of a group applies to every logical unit,
unless a test has given an LU its own states. For a paired LU, the reported state also depends on the state of the pair.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from storage_model.errors import CheckCondition
from storage_model.standards.scsi_cdb import MaintenanceIn, MaintenanceOut, OperationCode, ServiceActionIn16
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from storage_model.standards.scsi_target_port_groups import AccessState, StatusCode, TargetPortGroup
from target.scsi.unit.command_row import CommandRow

_C = OperationCode
_ALLOWED_IN_ANY_STATE: frozenset[tuple[int, int | None]] = frozenset(
    {
        (_C.INQUIRY, None),
        (_C.REPORT_LUNS, None),
        (_C.REQUEST_SENSE, None),
        (_C.MAINTENANCE_IN, MaintenanceIn.REPORT_TARGET_PORT_GROUPS),
        (_C.MAINTENANCE_OUT, MaintenanceOut.SET_TARGET_PORT_GROUPS),
        # Beyond the minimum that the standard requires, because initiators send these first.
        (_C.MAINTENANCE_IN, MaintenanceIn.REPORT_SUPPORTED_OPERATION_CODES),
        (_C.MAINTENANCE_IN, MaintenanceIn.REPORT_SUPPORTED_TASK_MANAGEMENT_FUNCTIONS),
    }
)
"""Commands allowed in the unavailable state, and therefore also in standby (SPC-4 5.15.2.4.5)."""

_ALLOWED_IN_STANDBY = frozenset(
    {
        _C.MODE_SELECT_6,
        _C.MODE_SENSE_6,
        _C.MODE_SELECT_10,
        _C.MODE_SENSE_10,
        _C.LOG_SELECT,
        _C.LOG_SENSE,
        _C.PERSISTENT_RESERVE_IN,
        _C.PERSISTENT_RESERVE_OUT,
        _C.SEND_DIAGNOSTIC,
    }
)
"""Additional commands allowed in standby, with any service action (SPC-4 5.15.2.4.4)."""
_CAPACITY_COMMANDS = frozenset(
    {(_C.READ_CAPACITY_10, None), (_C.SERVICE_ACTION_IN_16, ServiceActionIn16.READ_CAPACITY_16)}
)
"""Also allowed in standby, because an initiator drops a path on which it cannot read the disk capacity."""
_PAIR_CONTROL = frozenset({_C.PAIR_CONTROL_IN, _C.PAIR_CONTROL_OUT})
"""pairvol's vendor commands. Allowed in every state, because a failover is requested through an inactive port."""
_BUFFER_OPCODES = frozenset({_C.WRITE_BUFFER, _C.READ_BUFFER_10})
_ECHO_MODES = frozenset({0x0A, 0x0B})  # echo buffer, and its descriptor

_NOT_ACCESSIBLE = {
    AccessState.STANDBY: AscAscq.LOGICAL_UNIT_NOT_ACCESSIBLE_TARGET_PORT_IN_STANDBY_STATE,
    AccessState.UNAVAILABLE: AscAscq.LOGICAL_UNIT_NOT_ACCESSIBLE_TARGET_PORT_IN_UNAVAILABLE_STATE,
    AccessState.TRANSITIONING: AscAscq.LOGICAL_UNIT_NOT_ACCESSIBLE_ASYMMETRIC_ACCESS_STATE_TRANSITION,
}


class TargetPortGroups:
    """The ALUA states of target port groups, by group number. All groups start as active/optimized."""

    def __init__(self, groups: Iterable[int] = (1,)) -> None:
        self._states = dict.fromkeys(sorted(groups), AccessState.ACTIVE_OPTIMIZED)
        self._status = dict.fromkeys(self._states, StatusCode.NONE)
        self._by_lun: dict[int, TargetPortGroups] = {}
        self.may_reject = False
        """True if a group is not active, or an LU has its own states. The data path checks only this attribute."""
        self.on_change: Callable[[], None] = lambda: None
        """Callback invoked after :meth:`change` has changed the state of at least one group."""

    def __contains__(self, group: int) -> bool:
        return group in self._states

    def __len__(self) -> int:
        return len(self._states)

    @property
    def numbers(self) -> tuple[int, ...]:
        return tuple(self._states)

    def has_groups_outside(self, others: TargetPortGroups) -> bool:
        """Return True if any of these groups has a number that is not in ``others``."""
        return any(group not in others for group in self._states)

    def state(self, group: int) -> AccessState:
        return self._states[group]

    def for_lun(self, lun: int) -> TargetPortGroups:
        """Return the groups of the LU at ``lun``: its own after :meth:`separate`, and otherwise these."""
        return self._by_lun.get(lun, self)

    def select(self, lun: int | None) -> dict[int | None, TargetPortGroups]:
        """Return the groups of ``lun``, or all for None. Own groups have their LUN as the key, and these have None."""
        every: dict[int | None, TargetPortGroups] = {None: self}
        every.update(self._by_lun.items())
        owner = lun if lun in self._by_lun else None
        return every if lun is None else {owner: every[owner]}

    def separate(self, lun: int) -> None:
        """Give the LU at ``lun`` its own copy of these groups, unless it has one."""
        if lun not in self._by_lun:
            own = TargetPortGroups(())
            own.replace(self._states)
            own._status = dict(self._status)
            self._by_lun[lun] = own
            self._update_may_reject()

    def rejoin(self, lun: int) -> None:
        """Discard the own groups of ``lun``, if it has any."""
        self._by_lun.pop(lun, None)
        self._update_may_reject()

    def replace(self, states: Mapping[int, AccessState]) -> None:
        """Replace the set of groups and their states, and reset their status codes. Does not call ``on_change``."""
        self._states = dict(sorted(states.items()))
        self._status = dict.fromkeys(self._states, StatusCode.NONE)
        self._update_may_reject()

    def change(self, states: Mapping[int, AccessState], status: StatusCode) -> dict[int, AccessState]:
        """Set the states of existing groups and return the entries of ``states`` that differed from the old state."""
        changed = {group: state for group, state in states.items() if self._states[group] is not state}
        for group, state in changed.items():
            self._states[group] = state
            self._status[group] = status
        self._update_may_reject()
        if changed:
            self.on_change()
        return changed

    def _update_may_reject(self) -> None:
        self.may_reject = bool(self._by_lun) or any(state in _NOT_ACCESSIBLE for state in self._states.values())

    def descriptors(self) -> list[TargetPortGroup]:
        """Return the descriptors for REPORT TARGET PORT GROUPS. Each group has one port, with the same number."""
        return [TargetPortGroup(group, state, (group,), self._status[group]) for group, state in self._states.items()]

    def check_command(self, group: int, row: CommandRow, cdb: bytes) -> None:
        """Raise ``CheckCondition`` (NOT READY) if the command is not allowed in the current state of the group."""
        state = self._states.get(group)
        if state in _NOT_ACCESSIBLE and not _is_allowed(state, row, cdb):
            self.check_accessible(group)

    def check_accessible(self, group: int) -> None:
        """Raise ``CheckCondition`` (NOT READY) unless the group is active."""
        state = self._states.get(group)
        if state in _NOT_ACCESSIBLE:
            raise CheckCondition(SenseKey.NOT_READY, _NOT_ACCESSIBLE[state])


def merge_pair_groups(
    local: TargetPortGroups, peer: TargetPortGroups, local_best: AccessState, peer_best: AccessState | None
) -> list[TargetPortGroup]:
    """Return the target port groups of both arrays, as a paired LU reports them.

    The states of local groups are capped at ``local_best`` and those of the peer's groups at ``peer_best``. If
    ``peer_best`` is None, the peer's groups are omitted, because reporting UNAVAILABLE as a guess would make hosts drop
    working paths.

    A peer group whose number is also used locally is omitted, because Linux keeps one state per group number and LU
    name, across both arrays.
    """
    groups = [_cap_state(group, local_best) for group in local.descriptors()]
    if peer_best is not None:
        groups += [_cap_state(group, peer_best) for group in peer.descriptors() if group.group not in local]
    return groups


def merge_gateway_groups(local: TargetPortGroups, states: Mapping[int, AccessState]) -> list[TargetPortGroup]:
    """Return the target port groups to report for an LU that several gateways export.

    ``states`` has the ALUA state of every gateway's groups for this LU, by group number. A ``local`` group is reported
    with that state or with its own array-wide state, whichever gives less access.
    """
    others = [TargetPortGroup(group, state, (group,)) for group, state in sorted(states.items()) if group not in local]
    return [_cap_state(group, states[group.group]) for group in local.descriptors()] + others


def _cap_state(group: TargetPortGroup, best: AccessState) -> TargetPortGroup:
    if group.state >= best:
        return group
    return replace(group, state=best, status=StatusCode.ALTERED_IMPLICITLY)


def _is_allowed(state: AccessState, row: CommandRow, cdb: bytes) -> bool:
    code = row.operation_code
    key = (row.operation_code, row.service_action)
    if key in _ALLOWED_IN_ANY_STATE or code in _PAIR_CONTROL:
        return True
    if code in _BUFFER_OPCODES:
        return cdb[1] & 0x1F in _ECHO_MODES
    if state is not AccessState.STANDBY:
        return False
    return code in _ALLOWED_IN_STANDBY or key in _CAPACITY_COMMANDS
