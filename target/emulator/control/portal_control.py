"""The control of the target ports and sessions of an array under test. [IO]"""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from typing import cast

from storage_model.errors import UserError
from storage_model.nexus import ITNexus
from storage_model.standards.scsi_sense import AscAscq
from storage_model.standards.scsi_target_port_groups import SETTABLE_STATES, AccessState
from target.array.array import Array
from target.emulator.control.lookup import check_port, find_unit, select_units
from target.emulator.faults.fault import matches_host
from target.emulator.faults.syntax import parse_portal, parse_unit_attention
from target.iscsi.transport import PortalConnection
from target.scsi.unit.alua_transition import set_access_states

_ALUA_STATES = {str(state): state for state in (*SETTABLE_STATES, AccessState.TRANSITIONING)}


class PortalControl:
    """ALUA states, redirections, unit attentions and pings of ``array``. Errors are raised as UserError."""

    def __init__(self, array: Array) -> None:
        self._array = array

    def get_address(self, port: int) -> str:
        """Return the ``host:port`` of a target port's first portal."""
        check_port(self._array, port)
        return self._array.portal.groups[port].addresses[0]

    def get_alua(self, port: int, lun: int | None = None) -> str:
        """Return the ALUA state of a port for ``lun``, or else the one for the LUs without states of their own."""
        check_port(self._array, port)
        groups = self._array.server.port_groups
        return str((groups if lun is None else groups.for_lun(find_unit(self._array, lun).lun)).state(port))

    def set_alua(self, port: int, state: str, lun: int | None = None) -> None:
        """Set the ALUA state of a port for ``lun``, or for all. Each LU that changes has the unit attention 6/2A/06."""
        check_port(self._array, port)
        if state not in _ALUA_STATES:
            raise UserError(f"ALUA state {state!r} must be one of {', '.join(_ALUA_STATES)}")
        if lun is not None:
            if find_unit(self._array, lun).coordinator is not None:  # the other array would report different states
                raise UserError(f"LUN {lun} is shared with another array", fix="set the port's state for all LUNs")
            self._array.server.port_groups.separate(lun)
        set_access_states(self._array.server, {port: _ALUA_STATES[state]}, lun=lun)

    def redirect(self, port: int, address: str) -> None:
        """Redirect the logins at a port to ``host:port``, and ask its sessions to log out. "" ends the redirection."""
        check_port(self._array, port)
        self._array.portal.redirect(port, address and parse_portal(address))

    def accept_target_name(self, name: str) -> None:
        """Accept logins for another target's name, which initiators keep when they are redirected here."""
        target = self._array.portal.target
        self._array.portal.target = replace(target, other_names=target.other_names | {name})

    def establish_unit_attention(self, code: str, lun: int | None = None, host: str | None = None) -> None:
        """Queue the unit attention ``ASC/ASCQ`` for the sessions of ``host`` at ``lun``. None selects all."""
        number = parse_unit_attention(code)
        # The queues only compare and report a condition, so a code without a name can be a plain number.
        condition = next((each for each in AscAscq if each == number), cast(AscAscq, number))

        receivers = [
            (unit, nexus)
            for unit in select_units(self._array, lun)
            for nexus in unit.unit_attentions.nexuses
            if host is None or matches_host(host, nexus.initiator_name)
        ]

        if not receivers:
            raise UserError(
                f"unit attention {code}: {_describe_no_host(host)}",
                fix=f"log in first, or set the fault fail,on=any,sense=6/{number >> 8:02X}/{number & 0xFF:02X},times=1",
            )

        for unit, nexus in receivers:
            unit.unit_attentions.establish(condition, only=nexus)

    def clear_unit_attentions(self, initiator_name: str, isid: bytes) -> None:
        """Clear the unit attentions of a session without a command, which faults and the history would see."""
        for port in self._array.server.port_groups.numbers:  # the login may have been redirected
            nexus = ITNexus(initiator_name, isid, port)
            for unit in self._array.units.values():
                if unit.unit_attentions.pending.pop(nexus, None):
                    self._array.server.attachments.record_use(nexus, unit)

    async def ping(self, seconds: float, host: str | None = None) -> bool:
        """Send a NOP-In to the sessions of ``host``, or to all, and close those that do not reply within ``seconds``.

        Return True if all have replied.
        """
        nexuses = {session: session.nexus for session in self._array.portal.logged_in if session.nexus is not None}
        sessions = [each for each, nexus in nexuses.items() if host is None or matches_host(host, nexus.initiator_name)]
        if not sessions:
            raise UserError(f"ping: {_describe_no_host(host)}", fix="log the host in first")
        return all(await asyncio.gather(*(_ping_session(each, seconds) for each in sessions)))

    async def drop_sessions(self) -> None:
        """Reset all connections, and wait until their sessions have ended."""
        await wait_closed(
            self._array.portal.reset_connections(self._array.portal.groups, "injected fault (drop_sessions)")
        )


async def _ping_session(session: PortalConnection, seconds: float) -> bool:
    try:
        return await asyncio.wait_for(session.ping.request_reply(session.send_ping), seconds)
    except TimeoutError:
        session.end(f"no answer to NOP-In within {seconds:g} s")
        await session.closed.wait()
        return False


def _describe_no_host(host: str | None) -> str:
    return "no host is logged in" if host is None else f"no host named {host} is logged in"


async def wait_closed(connections: Sequence[PortalConnection]) -> None:
    """Wait until the sessions of ``connections`` have ended."""
    for connection in connections:
        await connection.closed.wait()
