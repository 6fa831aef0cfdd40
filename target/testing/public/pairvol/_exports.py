"""The names that ``pairvol.testing`` exports. [IO]"""

from initiator_shim.device import CheckCondition, Device, ReservationConflict, ScsiStatusError
from initiator_shim.disk_replies import BlockLimits, Capacity, InquiryData, LbaStatus, Provisioning, Reservation
from initiator_shim.initiator.session_errors import (
    CommandAborted,
    CommandTimeout,
    LoginRefused,
    MalformedReply,
    SessionError,
    SessionLost,
)
from initiator_shim.pending_command import PendingCommand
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
from initiator_shim.reply import Reply
from pairvol._factories import ActiveActivePairFactory, ArrayFactory, ArrayPairFactory
from pairvol._start import start_array
from storage_model.errors import UserError
from storage_model.nexus import ITNexus
from storage_model.pair.states import FenceLevel, PairRole, PairState, Refusal
from storage_model.protocol.pair_cdb import PairOption, PairOut
from storage_model.protocol.pair_status import PairStatus
from storage_model.reservations.persistent import ReservationType
from storage_model.standards.iscsi_codes import LoginStatus
from storage_model.standards.iscsi_pdu import DataOutPdu, LoginRequestPdu, Pdu, ScsiCommandPdu
from storage_model.standards.scsi_cdb import OperationCode, PrInAction, PrOutAction
from storage_model.standards.scsi_log import TOTAL_UNCORRECTED_ERRORS, LogPage
from storage_model.standards.scsi_mode import ALL_PAGES, ModeField, ModePage
from storage_model.standards.scsi_pages import Association, Designator, DesignatorType, VpdPage
from storage_model.standards.scsi_persistent_reservation import Capabilities, FullStatus
from storage_model.standards.scsi_sense import Sense, SenseKey
from storage_model.standards.scsi_target_port_groups import AccessState, TargetPortGroup
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction, TaskFunctionResponse
from target.emulator.checks.results import SessionRecord, Violation
from target.iscsi.request_history import RequestRecord
from target.testing.array import IscsiArray, Port, Snapshot, VolumeData
from target.testing.crash.report import CrashFailure, CrashReport, CrashUnsafe
from target.testing.crash.search import assert_crash_safe
from target.testing.crash_states import CrashState, RecordedWrite, WriteLog
from target.testing.faults import InjectedFault, UnusedFaultWarning
from target.testing.linux.cluster import ClusterFailed, LinuxCluster, LinuxClusterFactory
from target.testing.linux.commands import CommandFailed
from target.testing.linux.host import LinuxHost
from target.testing.linux.network import LinuxHostFactory, LinuxNetwork
from target.testing.network import Link, Witness, running_witness
from target.testing.report import Report
from target.testing.site import Site
from target.testing.sites import ActiveActivePair, ArrayPair

__all__ = [
    "ALL_PAGES",
    "TOTAL_UNCORRECTED_ERRORS",
    "AccessState",
    "ActiveActivePair",
    "ActiveActivePairFactory",
    "ArrayFactory",
    "ArrayPair",
    "ArrayPairFactory",
    "Association",
    "BlockLimits",
    "Capabilities",
    "Capacity",
    "CheckCondition",
    "ClusterFailed",
    "CommandAborted",
    "CommandFailed",
    "CommandTimeout",
    "CrashFailure",
    "CrashReport",
    "CrashState",
    "CrashUnsafe",
    "DataOutPdu",
    "Designator",
    "DesignatorType",
    "Device",
    "FenceLevel",
    "FullStatus",
    "ITNexus",
    "InjectedFault",
    "InquiryData",
    "IscsiArray",
    "LbaStatus",
    "Link",
    "LinuxCluster",
    "LinuxClusterFactory",
    "LinuxHost",
    "LinuxHostFactory",
    "LinuxNetwork",
    "LogPage",
    "LoginRefused",
    "LoginRequestPdu",
    "LoginStatus",
    "MalformedReply",
    "ModeField",
    "ModePage",
    "OperationCode",
    "PairControlInCommand",
    "PairControlOutCommand",
    "PairOption",
    "PairOut",
    "PairRole",
    "PairState",
    "PairStatus",
    "Pdu",
    "PendingCommand",
    "PersistentReserveIn",
    "PersistentReserveOut",
    "Port",
    "PrInAction",
    "PrOutAction",
    "Provisioning",
    "RecordedWrite",
    "Refusal",
    "Release6",
    "Release10",
    "Reply",
    "Report",
    "RequestRecord",
    "Reservation",
    "ReservationConflict",
    "ReservationType",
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
    "TargetPortGroup",
    "TaskFunction",
    "TaskFunctionResponse",
    "UnusedFaultWarning",
    "UserError",
    "Violation",
    "VolumeData",
    "VpdPage",
    "Witness",
    "WriteLog",
    "assert_crash_safe",
    "running_witness",
    "start_array",
]
