"""Helper that reads the identity of a logical unit."""

from initiator_shim.initiator.transport import IscsiSession
from storage_model.standards.scsi_pages import Association, decode_designators


async def identity(session: IscsiSession, lun: int) -> tuple[object, ...]:
    """Return the LU's Unit Serial Number VPD page and its logical unit designators."""
    pages = [
        (await session.execute(lun, bytes((0x12, 1, page, 4, 0, 0)), data_in_length=1024)).data_in
        for page in (0x80, 0x83)
    ]
    unit = (one for one in decode_designators(pages[1]) if one.association == Association.LOGICAL_UNIT)
    return bytes(pages[0]), *unit
