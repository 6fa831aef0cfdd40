"""The queries about pairs, and the forwarding of a swap, a verification or a copy rate to the peer. [IO]

Otherwise pairs are changed by pair-control CDBs, for which the array needs no confirmation.
"""

from contextlib import suppress
from dataclasses import replace

from storage_model.errors import UserError
from storage_model.formats import Message
from storage_model.management.pair import (
    PAIR_FORWARD,
    PAIR_PEER_RATE,
    PAIR_PEER_STATUS,
    PAIR_USAGE,
    ForwardRequest,
    ForwardResult,
    PairUsage,
    PeerStatusRequest,
    PeerStatusResult,
    RateRequest,
    ReplicaUsage,
    UsageRequest,
)
from storage_model.management.plan import Plan
from storage_model.options.sizes import parse_copy_rate
from storage_model.pair.record import PairRefused
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairVerb, Side
from storage_model.protocol.pair_cdb import ADMIN_INITIATOR_NAME
from storage_model.protocol.pair_status import HostService
from target.array.quorum_hosts import list_quorum_hosts
from target.management.execution.context import (
    Context,
    handles,
    is_link_trusted,
    require_second_site,
    require_trusted_link,
    step,
)
from target.replication.control.control import PairControl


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
            is_won_by_claim = control.replica.identity.is_won_by_claim
            usage[name] = ReplicaUsage(
                tuple(sorted(hosts)),
                control.replica.has_unsynced_data,
                sources,
                quorum_hosts=list_quorum_hosts(context.array.portal, volume.unit.lun) if is_won_by_claim else (),
                has_registrations=bool(volume.unit.reservation.persistent.registrations),
            )
    return usage


@handles(PAIR_PEER_STATUS)
async def report_peer_status(context: Context, request: PeerStatusRequest) -> PeerStatusResult:
    """Return the status of the peer's replica."""
    peer = context.peer
    if not is_link_trusted(context.array):
        raise UserError(f"the link to {peer.site} is not authenticated", fix=f"run this command at {peer.site}")
    return await peer.run(read_status, request)


@step("pair.status", is_read_only=True)
async def read_status(context: Context, request: PeerStatusRequest) -> PeerStatusResult:
    require_trusted_link(context.array)  # the status names the owner of a quorum disk
    status, names = _find_control(context, request.name).status(), context.array.sites
    return PeerStatusResult(replace(status, site=names.site, peer_site=names.peer_site).encode())


@handles(PAIR_FORWARD)
async def forward(context: Context, request: ForwardRequest) -> ForwardResult:
    """Execute a pair-control command at the peer."""
    async with context.both_sites() as peer:
        await context.present(Plan((f"{request.action} {request.name} at {peer.site}",)))
        return await peer.run(execute_forwarded, request)


@step("pair.control")
async def execute_forwarded(context: Context, request: ForwardRequest) -> ForwardResult:
    control = _find_control(context, request.name)
    try:
        if request.action == "verify":
            control.verify()
        else:
            swap = PairRequest(PairVerb.SWAP_RESYNC, control.serial, request.expected_epoch, group=request.group)
            await control.request(replace(swap, no_copy=not control.replica.identity.is_stretched))
    except PairRefused as refused:
        return ForwardResult((refused.refusal.sense_key, refused.refusal.asc_ascq))
    return ForwardResult()


@handles(PAIR_PEER_RATE)
async def set_peer_rate(context: Context, request: RateRequest) -> Message:
    """Set the copy rate of the peer's replicas."""
    peer = context.peer
    require_trusted_link(context.array)
    await context.present(Plan((f"set the copy rate of {', '.join(request.pairs)} at {peer.site}",)))
    await peer.run(set_rate, request)
    return Message()


@step("pair.rate", needs_lock=False)
async def set_rate(context: Context, request: RateRequest) -> None:
    for name in request.pairs:
        _find_control(context, name).set_copy_rate(parse_copy_rate(request.rate, "RATE"))


def _find_control(context: Context, name: str) -> PairControl:
    if (control := require_second_site(context.array).controls.get(name)) is None:
        raise UserError(f"volume {name} is offline, or not replicated", fix="see pairvol health")
    return control
