"""The conversion of a gateway record that an earlier release has written, before this gateway joins it. [IO]

The gateways of that release cannot read the result, so they must all have stopped. The record is therefore replaced in
one compare-and-swap, which fails if it or a heartbeat has changed within the timeout of a member. Its members stay, and
are then evicted and fenced like any gateway that has died, which also covers one that was only paused.
"""

import asyncio
import logging
from dataclasses import replace

from storage_model.errors import UserError
from target.ceph.connection import ImageUnusable
from target.ceph.membership import MEMBER_TIMEOUT_SECONDS
from target.ceph.rbd_image import RbdImage
from target.ceph.record import GatewayRecord
from target.migrations.ceph_record import convert_record

log = logging.getLogger("pairvol.array")


async def upgrade_record(image: RbdImage) -> None:
    """Give the record of ``image`` the present format, unless it has that. Raises VolumeError."""
    omap = await image.read_omap()
    if (record := _convert(image, omap)) is None:
        return

    if record.members:
        await asyncio.sleep(MEMBER_TIMEOUT_SECONDS)
    if await image.replace_omap(omap, replace(record, version=record.version + 1)):
        log.info("%s: converted the gateway record of an earlier version of pairvol", image.name)
    elif (record := _convert(image, await image.read_omap())) is not None:  # otherwise another gateway was faster
        arrays = ", ".join(sorted({each.serial for each in record.members.values()})) or "unknown"
        raise ImageUnusable(
            f"{image.name}: an earlier version of pairvol serves it (array {arrays}), and cannot share it with this"
            " one; stop all of its gateways, and then start the upgraded ones"
        )


def _convert(image: RbdImage, omap: dict[str, bytes]) -> GatewayRecord | None:
    name = f"{image.name}: gateway record {image.record_object}"
    try:
        text = convert_record(omap.get("record", b""), name)
        return None if text is None else GatewayRecord.decode(text)
    except UserError as error:
        raise ImageUnusable(str(error)) from None
    except ValueError as error:
        raise ImageUnusable(f"{image.name}: cannot read the gateway record {image.record_object}: {error}") from None
