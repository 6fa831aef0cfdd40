"""The query ``pair usage``. Pairs are changed by pair-control CDBs, for which the array needs no confirmation. [IO]"""

from contextlib import suppress

from storage_model.errors import UserError
from storage_model.management.pair import PAIR_USAGE, PairUsage, ReplicaUsage, UsageRequest
from storage_model.pair.states import Side
from storage_model.protocol.pair_cdb import ADMIN_INITIATOR_NAME
from storage_model.protocol.pair_status import HostService
from target.management.context import Context, handles, step


@handles(PAIR_USAGE)
async def report_usage(context: Context, request: UsageRequest) -> PairUsage:
    """Return the usage of the pairs at both sites."""
    at_peer: dict[str, ReplicaUsage] = {}
    with suppress(UserError):  # a peer that does not respond does not vote for a change either
        at_peer = await context.peer.run(read_usage, request)
    return PairUsage(await context.run(read_usage, request), at_peer)


@step("pair.usage", is_read_only=True)
async def read_usage(context: Context, request: UsageRequest) -> dict[str, ReplicaUsage]:
    """Return the usage of this array's replicas, by pair name. Offline volumes are omitted."""
    usage = {}
    for volume in context.array.volumes.values():
        if (control := volume.control) is not None and (name := control.replica.identity.name) in request.pairs:
            is_served = control.status().host_service is not HostService.NONE
            hosts = set(context.array.list_initiators(volume.unit.lun) if is_served else ()) - {ADMIN_INITIATOR_NAME}
            sources = tuple(filter(control.replica.needs_new_wwid, (Side.P_VOL, Side.S_VOL)))
            usage[name] = ReplicaUsage(tuple(sorted(hosts)), control.replica.has_unsynced_data, sources)
    return usage
