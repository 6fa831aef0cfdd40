"""The removal of the persistent reservation that an earlier agent has left on a data volume. [IO]

Its type is Write Exclusive, All Registrants, and its holders are the sessions of that agent's node. The arrays treat it
as void only while that node is fenced. Whenever the node is the winner, the reservation would exclude its new sessions.
"""

import struct

from initiator_shim.resource_agent import journal
from initiator_shim.resource_agent.ownership import DataVolume, DiskPath

_RESERVATION = struct.Struct(">4xI13xB2x")
_READ_RESERVATION = struct.pack(">BB5xHx", 0x5E, 0x01, _RESERVATION.size)
_PERSISTENT_RESERVE_OUT = 0x5F
_CLEAR = 0x03
_REGISTER_AND_IGNORE_EXISTING_KEY = 0x06
_WRITE_EXCLUSIVE_ALL_REGISTRANTS = 0x07
_APTPL = 0x01
_KEY = 1


def clear(volume: DataVolume) -> None:
    """Remove the reservation and its keys, if the volume has it. The arrays must be fencing. Raises DiskError."""
    path = volume.own_path
    length, kind = _RESERVATION.unpack(path.execute(_READ_RESERVATION, data_in_length=_RESERVATION.size))
    if length and kind == _WRITE_EXCLUSIVE_ALL_REGISTRANTS:
        _reserve_out(path, _REGISTER_AND_IGNORE_EXISTING_KEY, 0, _KEY)
        _reserve_out(path, _CLEAR, _KEY, 0)
        journal.info(f"{volume.name}: cleared the reservation keys of an earlier agent, because the arrays fence")


def _reserve_out(path: DiskPath, action: int, key: int, action_key: int) -> None:
    parameters = struct.pack(">QQ4xB3x", key, action_key, _APTPL)
    path.execute(struct.pack(">BB3xIx", _PERSISTENT_RESERVE_OUT, action, len(parameters)), parameters)
