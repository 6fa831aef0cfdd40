"""The paced RESERVE, with which the owner of an active/passive quorum disk promises to repeat it in time.

The owner's ``QUORUM_DEFENCE_SECONDS`` then run from this command, and not only from a later reset.

The mark is in the fields for extents, which are ignored unless the EXTENT bit is set (SCSI-2 9.2.12). Any other LU
thus executes an ordinary RESERVE(6). It would reject a vendor-specific bit of CONTROL.
"""

from typing import Final

PACED_RESERVE_6: Final = b"\x16\x00PVR\x00"
