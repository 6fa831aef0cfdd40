"""The LUNs for the disks that only one site serves: unreplicated volumes and exports. [IO]

Sites with one target name have one LUN space. Software that names a disk by target and LUN, such as the iSCSI volume of
Kubernetes, would take two disks with one LUN for two paths. Connected sites therefore choose the lowest LUN that is
free at both. A disconnected site chooses from a range that its peer does not use.
"""

from contextlib import suppress

from storage_model.errors import UserError
from target.array.snapshots.snapshot_exports import HIGHEST_EXPORT_LUN
from target.management.commands.volume_facts import InspectedSite, inspect_sites
from target.management.execution.context import Context


def is_target_shared(context: Context) -> bool:
    return bool(context.array.server.peer_portals)


async def inspect_peer(context: Context, name: str) -> list[InspectedSite]:
    """Return the peer with its facts about the volume ``name``, or nothing if it does not answer."""
    with suppress(UserError):
        return await inspect_sites([context.peer], name)
    return []


def list_private_luns(context: Context) -> range:
    """Return the LUNs to prefer without the peer: descending, even at one site and odd at the other."""
    if not is_target_shared(context):
        return range(0)
    is_second = context.array.config.serial > context.array.sites.peer_serial
    return range(HIGHEST_EXPORT_LUN - is_second, 0, -2)
