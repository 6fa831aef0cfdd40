"""The names that ``pairvol.testing`` exports. [IO]"""

from collections.abc import Callable
from typing import TypeAlias

from initiator_shim.device import CheckCondition, Device, Reply, ReservationConflict, ScsiStatusError
from initiator_shim.initiator.session_errors import CommandTimeout, LoginRefused, SessionError, SessionLost
from initiator_shim.pyscsi_commands import (
    PairControlInCommand,
    PairControlOutCommand,
    PersistentReserveIn,
    PersistentReserveOut,
    Release6,
    Release10,
    Reserve6,
    Reserve10,
)
from pairvol._start import start_array
from storage_model.errors import UserError
from storage_model.nexus import ITNexus
from storage_model.pair.states import FenceLevel, PairRole, PairState, Refusal
from storage_model.protocol.pair_cdb import PairOption, PairOut
from storage_model.protocol.pair_status import PairStatus
from storage_model.standards.iscsi_codes import LoginStatus
from storage_model.standards.iscsi_pdu import DataOutPdu, LoginRequestPdu, Pdu, ScsiCommandPdu
from storage_model.standards.scsi_sense import Sense, SenseKey
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction, TaskFunctionResponse
from target.emulator.checks.results import SessionRecord, Violation
from target.iscsi.request_history import RequestRecord
from target.testing.array import IscsiArray, Port, Snapshot, VolumeData
from target.testing.faults import InjectedFault, UnusedFaultWarning
from target.testing.network import Link, Witness, running_witness
from target.testing.site import Site
from target.testing.sites import ActiveActivePair, ArrayPair

__all__ = [
    "ActiveActivePair",
    "ArrayFactory",
    "ArrayPair",
    "CheckCondition",
    "CommandTimeout",
    "DataOutPdu",
    "Device",
    "FenceLevel",
    "ITNexus",
    "InjectedFault",
    "IscsiArray",
    "Link",
    "LoginRefused",
    "LoginRequestPdu",
    "LoginStatus",
    "PairControlInCommand",
    "PairControlOutCommand",
    "PairOption",
    "PairOut",
    "PairRole",
    "PairState",
    "PairStatus",
    "Pdu",
    "PersistentReserveIn",
    "PersistentReserveOut",
    "Port",
    "Refusal",
    "Release6",
    "Release10",
    "Reply",
    "RequestRecord",
    "ReservationConflict",
    "Reserve6",
    "Reserve10",
    "ScsiCommandPdu",
    "ScsiStatus",
    "ScsiStatusError",
    "Sense",
    "SenseKey",
    "SessionError",
    "SessionLost",
    "SessionRecord",
    "Site",
    "Snapshot",
    "TaskFunction",
    "TaskFunctionResponse",
    "UnusedFaultWarning",
    "UserError",
    "Violation",
    "VolumeData",
    "Witness",
    "running_witness",
    "start_array",
]


ArrayFactory: TypeAlias = Callable[..., IscsiArray]
"""The type of the ``iscsi_array_factory`` fixture: a function with the signature of :func:`start_array`."""
