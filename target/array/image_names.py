"""The default target name of an array without a state directory, which depends on its volumes. [IO]"""

import asyncio
import logging
from collections.abc import Collection

from target.array.serving.served_volume import ServedVolume
from target.configuration.array_identity import iqn_from_images
from target.configuration.config import ArrayConfig
from target.state.target_names import choose_target_name, record_disks

log = logging.getLogger("pairvol.array")


async def choose_iqn(config: ArrayConfig, volumes: Collection[ServedVolume]) -> str:
    """Return the target name for a start with ``volumes``, which have their WWIDs only once they are open."""
    images = {each.config.lun: _identify(each) for each in volumes if _is_image(each)}
    if not _has_lasting_portals(config):
        return iqn_from_images(config.serial, images)
    disks = {each.config.lun: _identify(each) for each in volumes}
    return await asyncio.to_thread(choose_target_name, config.serial, images, disks)


async def record_added(config: ArrayConfig, volumes: Collection[ServedVolume]) -> None:
    """Record the ``volumes`` that a reload adds under the present name. Call this before hosts can see them."""
    if not volumes or not _has_lasting_portals(config):
        return
    disks = {each.config.lun: _identify(each) for each in volumes}
    try:
        await asyncio.to_thread(record_disks, config.serial, config.iqn, disks)
    except (OSError, ValueError) as error:
        log.warning("target name: cannot record the new LUNs: %s; log hosts out before one gets another image", error)


def _has_lasting_portals(config: ArrayConfig) -> bool:
    """Return False if a port is chosen at each start, so that no host can log in again."""
    return all(port for (_, port), _ in config.tagged_portals)


def _is_image(volume: ServedVolume) -> bool:
    """Return True if the volume is part of a new name. Ceph gateways keep their names when an image is added."""
    return volume.backend.is_persistent and volume.config.rbd is None


def _identify(volume: ServedVolume) -> str:
    """Return a text that differs for another disk. All volumes in memory are alike, although their WWIDs differ."""
    if _is_image(volume):
        return volume.wwid + volume.backend.edition.name
    return volume.config.remote_url or "memory"
