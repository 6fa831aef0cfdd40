"""The abort of commands on behalf of an I_T nexus that need not be their own (SAM-5 5.6). [C]"""

from collections.abc import Collection, Sequence

from storage_model.nexus import ITNexus
from storage_model.standards.scsi_mode import CONTROL_TAS, ModePage
from target.scsi.unit.logical_unit import LogicalUnit
from target.scsi.unit.task import ScsiTask
from target.scsi.unit.task_set import abort
from target.scsi.unit.transports import Transports


def is_tas_set(lu: LogicalUnit) -> bool:
    """Return the TAS bit of the Control mode page. Only an LU with a device profile can lack it."""
    byte, mask = CONTROL_TAS
    return bool(int.from_bytes(lu.mode_pages.get(ModePage.CONTROL, b"")[byte : byte + 1]) & mask)


def abort_for_sender(
    transports: Transports,
    lu: LogicalUnit,
    tasks: Sequence[ScsiTask],
    nexuses: Collection[ITNexus],
    sender: ITNexus | None,
) -> None:
    """Abort ``tasks`` of the LU, and the commands of ``nexuses`` for it that still wait in a transport.

    The commands of ``sender`` get no status. If TAS is set, all others get TASK ABORTED. ``sender`` is None if the
    request comes from another array or from an administrator.
    """
    has_status = is_tas_set(lu)
    abort([task for task in tasks if task.nexus == sender])
    abort([task for task in tasks if task.nexus != sender], has_status=has_status)

    transports.abort_queued({*nexuses} - {sender}, lu.lun, has_status=has_status)
    if sender is not None and sender in nexuses:
        transports.abort_queued({sender}, lu.lun, has_status=False)
