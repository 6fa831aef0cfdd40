"""The hosts of an active/passive quorum disk and their shims, from an array's access rules and sessions. [IO]"""

from collections.abc import Collection, Mapping

from storage_model.nexus import normalise_name
from storage_model.protocol.pair_cdb import is_host_name
from target.api.site_facts import QuorumHost
from target.iscsi.access import ALLOW_ALL
from target.iscsi.portal import IscsiPortal
from target.scsi.unit.lun_mask import NO_RULES, LunMask


def list_quorum_hosts(portal: IscsiPortal, lun: int, users: Mapping[int, Collection[str]]) -> tuple[QuorumHost, ...]:
    """Return the initiators that may write ``lun``: the names and patterns in the rules, and those logged in.

    ``users`` has the LUNs that each host is expected to use, with the initiators that do.
    """
    sessions = [(each.nexus.initiator_name, each.mask) for each in portal.logged_in if each.nexus is not None]
    rules = [(normalise_name(rule.initiator), rule.mask or NO_RULES) for rule in portal.access.rules or (ALLOW_ALL,)]
    logged_in = {name for name, _ in sessions}
    relayed = {name for name, mask in sessions if mask.is_relayed}
    with_old_secret = portal.list_old_secret_hosts()

    # The first mask of an initiator counts, so its own rule takes precedence over its sessions.
    masks: dict[str, LunMask] = {}
    for name, mask in (*rules, *sessions):
        can_write = not mask.read_only and (mask.luns is None or lun in mask.luns)
        if is_host_name(name) and can_write:
            masks.setdefault(name, mask)

    return tuple(
        QuorumHost(
            name,
            is_near=mask.is_local_host,
            needs_shim=bool(mask.shim),
            is_shim_connected=mask.shim in logged_in,
            is_logged_in=name in logged_in,
            is_relayed=name in relayed,
            luns=None if mask.luns is None else tuple(sorted(mask.luns)),
            unused_luns=tuple(each for each in users if name not in users[each]),
            has_old_secret=not with_old_secret.isdisjoint((name, mask.shim)),
        )
        for name, mask in sorted(masks.items())
    )
