"""The send side of an initiator session: CmdSN and ExpStatSN, digests, and Data-Out sequences."""

from initiator_shim.initiator.login import Encoder, NegotiatedParameters
from initiator_shim.initiator.task import InitiatorTask
from storage_model.errors import RemoteProtocolError
from storage_model.standards.iscsi_codes import NO_LUN, RESERVED_TAG, RejectReason
from storage_model.standards.iscsi_pdu import (
    DataOutPdu,
    LogoutRequestPdu,
    NopOutPdu,
    Pdu,
    TaskManagementRequestPdu,
    TextRequestPdu,
)
from storage_model.standards.scsi_task import TaskFunction
from storage_model.standards.serial_number import serial_add, serial_le, serial_lt
from storage_model.volume import Buffer

_TARGET_RESETS = TaskFunction.TARGET_WARM_RESET, TaskFunction.TARGET_COLD_RESET  # their LUN is reserved (§11.5.3)


class PduSender:
    """An encoder and queue of outgoing PDUs.

    Digests are off and the command window is closed until :meth:`begin_full_feature_phase`.
    """

    def __init__(self, negotiated: NegotiatedParameters, encode: Encoder) -> None:
        self.exp_stat_sn = 0
        self._negotiated = negotiated
        self._encode = encode
        self._cmd_sn = 1
        self._max_cmd_sn = 0
        self._header_digest = False
        self._data_digest = False
        self._buffers: list[Buffer] = []

    def begin_full_feature_phase(self, max_cmd_sn: int) -> None:
        """Enable the negotiated digests, and open the command window with the last Login Response's MaxCmdSN."""
        self._max_cmd_sn = max_cmd_sn
        self._header_digest = self._negotiated.header_digest
        self._data_digest = self._negotiated.data_digest

    @property
    def is_window_open(self) -> bool:
        """Whether the CmdSN window allows another command (RFC 7143 §4.2.2.1)."""
        return serial_le(self._cmd_sn, self._max_cmd_sn)

    def update_sequence(self, stat_sn: int | None, exp_cmd_sn: int, max_cmd_sn: int) -> None:
        """Update ExpStatSN and the command window from a received PDU (RFC 7143 §4.2.2.1, §4.2.2.2).

        ``stat_sn`` is None if the PDU does not advance StatSN. Raises RemoteProtocolError on an unexpected StatSN.
        """
        if stat_sn is not None:
            if stat_sn != self.exp_stat_sn:  # without error recovery a lost status is a lost session
                raise RemoteProtocolError(
                    f"response out of sequence: StatSN {stat_sn}, expected {self.exp_stat_sn}",
                    RejectReason.PROTOCOL_ERROR,
                )
            self.exp_stat_sn = serial_add(stat_sn, 1)

        # The RFC requires ignoring a window of negative size, and one that would shrink.
        is_valid_window = not serial_lt(max_cmd_sn, serial_add(exp_cmd_sn, -1))
        if is_valid_window and serial_lt(self._max_cmd_sn, max_cmd_sn):
            self._max_cmd_sn = max_cmd_sn

    def take_buffers(self) -> list[Buffer]:
        buffers = self._buffers
        self._buffers = []
        return buffers

    def send(self, pdu: Pdu) -> None:
        self._buffers += self._encode(pdu, self._header_digest, self._data_digest)

    def send_command(self, task: InitiatorTask) -> None:
        """Queue a command and its unsolicited data: immediate data, then Data-Out up to FirstBurstLength (§4.2.5.2)."""
        negotiated = self._negotiated
        length = len(task.data_out)
        unsolicited = min(length, negotiated.first_burst_length)
        immediate = min(unsolicited, negotiated.target_max_recv_data_segment_length) if negotiated.immediate_data else 0
        if negotiated.initial_r2t:
            unsolicited = immediate

        task.cmd_sn = self._cmd_sn
        self.send(task.command_pdu(self._cmd_sn, self.exp_stat_sn, immediate, final=unsolicited == immediate))
        self._cmd_sn = serial_add(self._cmd_sn, 1)

        if unsolicited > immediate:
            self.send_data_out(task, RESERVED_TAG, NO_LUN, immediate, unsolicited)  # LUN is reserved (§11.7.4)

    def send_data_out(self, task: InitiatorTask, ttt: int, lun: bytes, start: int, end: int) -> None:
        """Queue one sequence of Data-Out PDUs for bytes ``start`` to ``end`` of the task's data."""
        data = memoryview(task.data_out)
        step = self._negotiated.target_max_recv_data_segment_length
        for data_sn, offset in enumerate(range(start, end, step)):
            stop = min(offset + step, end)
            self.send(DataOutPdu(stop == end, lun, task.itt, ttt, self.exp_stat_sn, data_sn, offset, data[offset:stop]))

    def send_task_management(
        self, itt: int, function: TaskFunction, lun: bytes, referenced_task_tag: int, ref_cmd_sn: int
    ) -> None:
        self.send(
            TaskManagementRequestPdu(
                function=function,
                lun=NO_LUN if function in _TARGET_RESETS else lun,
                itt=itt,
                referenced_task_tag=referenced_task_tag,
                cmd_sn=self._cmd_sn,
                exp_stat_sn=self.exp_stat_sn,
                ref_cmd_sn=ref_cmd_sn,
            )
        )

    def send_text(self, itt: int, ttt: int, lun: bytes, data: bytes) -> None:
        pdu = TextRequestPdu(
            True, True, False, lun, itt, ttt, cmd_sn=self._cmd_sn, exp_stat_sn=self.exp_stat_sn, data=data
        )
        self.send(pdu)

    def send_logout(self, itt: int) -> None:
        self.send(LogoutRequestPdu(itt=itt, cmd_sn=self._cmd_sn, exp_stat_sn=self.exp_stat_sn))

    def send_nop_out(self, itt: int, ttt: int = RESERVED_TAG, lun: bytes = NO_LUN) -> None:
        """Queue a NOP-Out: a ping, or, with the reserved ITT, the reply to the target's ping."""
        self.send(NopOutPdu(True, lun, itt, ttt, self._cmd_sn, self.exp_stat_sn))
