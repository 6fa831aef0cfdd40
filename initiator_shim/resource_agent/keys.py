"""The fencing by persistent reservations, for a group whose arrays do not report that they fence. [IO]

They do not if the group has several quorum disks, or until the epoch that release 0.6.0 has stored is replaced. Each
data volume then has a reservation of type Write Exclusive, All Registrants, under which only the owner is registered.
The agent of 0.6.0 leaves the same reservation. A new owner takes it over, or clears it if the arrays fence.
"""

import contextlib
import os
import struct
from collections.abc import Iterable

from initiator_shim.resource_agent import journal, ownership
from initiator_shim.resource_agent.ownership import DataVolume, DiskError, DiskPath

_KEY_LIST_BYTES = 16384
_READ_KEYS = struct.pack(">BB5xHx", 0x5E, 0x00, _KEY_LIST_BYTES)
_RESERVATION = struct.Struct(">4xI13xB2x")
_READ_RESERVATION = struct.pack(">BB5xHx", 0x5E, 0x01, _RESERVATION.size)
_PERSISTENT_RESERVE_OUT = 0x5F
_RESERVE = 0x01
_CLEAR = 0x03
_PREEMPT_AND_ABORT = 0x05
_REGISTER_AND_IGNORE_EXISTING_KEY = 0x06
_WRITE_EXCLUSIVE_ALL_REGISTRANTS = 0x07
_APTPL = 0x01


def fence(quorum: DiskPath, volume: DataVolume, other_paths: Iterable[DiskPath]) -> None:
    """Make this node the only registrant of ``volume``, which must not be in use yet. Raises DiskError.

    The node can be paused between any two commands. It reads the other keys after it has registered, so of two nodes,
    at least one sees the other. It renews the quorum disk before it preempts them, so it never preempts a later winner.
    """
    key = _register(volume.shim_path)
    for path in other_paths:
        with contextlib.suppress(DiskError):  # the secondary accepts no write anyway
            _reserve_out(path, _REGISTER_AND_IGNORE_EXISTING_KEY, 0, key)

    listed = volume.shim_path.execute(_READ_KEYS, data_in_length=_KEY_LIST_BYTES)
    (length,) = struct.unpack_from(">4xI", listed)
    for other in set(struct.unpack_from(f">{length // 8}Q", listed, 8)) - {key}:
        ownership.renew(quorum)
        _reserve_out(volume.shim_path, _PREEMPT_AND_ABORT, key, other)
    _reserve_out(volume.shim_path, _RESERVE, key, 0)
    journal.info(f"{volume.name}: fenced with a reservation key, because the arrays do not both fence")


def clear(quorum: DiskPath, volume: DataVolume) -> None:
    """Remove the reservation of :func:`fence` or of 0.6.0, if the volume has it. Raises DiskError."""
    length, kind = _RESERVATION.unpack(volume.shim_path.execute(_READ_RESERVATION, data_in_length=_RESERVATION.size))
    if length and kind == _WRITE_EXCLUSIVE_ALL_REGISTRANTS:
        ownership.renew(quorum)  # an epoch without a winner does not show that another node has won since
        _reserve_out(volume.shim_path, _CLEAR, _register(volume.shim_path), 0)
        journal.info(f"{volume.name}: cleared the reservation keys, because both arrays now fence")


def _register(path: DiskPath) -> int:
    key = int.from_bytes(os.urandom(8)) or 1  # a key of 0 would unregister
    _reserve_out(path, _REGISTER_AND_IGNORE_EXISTING_KEY, 0, key)
    return key


def _reserve_out(path: DiskPath, action: int, key: int, action_key: int) -> None:
    parameters = struct.pack(">QQ4xB3x", key, action_key, _APTPL)
    cdb = struct.pack(">BBB2xIx", _PERSISTENT_RESERVE_OUT, action, _WRITE_EXCLUSIVE_ALL_REGISTRANTS, len(parameters))
    path.execute(cdb, parameters)
