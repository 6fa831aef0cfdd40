"""The result of a command that adds or changes a volume, and the wait until that volume is protected. [IO]"""

from collections.abc import Sequence
from dataclasses import replace

from msgspec.structs import asdict

from storage_model.errors import UserError
from storage_model.pair.protection import Protection
from storage_model.pair.states import PairState
from storage_model.shell import format_command
from target.api.commands.volumes import VolumeAtSite, VolumeResult, VolumeSummary
from target.api.progress import Progress
from target.management.commands.volume.grouping import is_new_group
from target.management.commands.volume_facts import InspectedSite, list_replicas, open_volume
from target.management.execution.context import Context, Wait
from target.management.pair_control.progress import measure_progress
from target.replication.data_path.status_report import build_pair_status
from target.replication.replica import failover_state, quorum_state
from target.replication.replica.replica import Replica

WITNESS_SECONDS = 5.0  # how long a new pair waits for a witness that an array cannot use
SETTLE_SECONDS = 30.0  # how long a new pair waits for an automatic resync, or for its arbiter


def describe_result(name: str, before: Sequence[InspectedSite], after: Sequence[InspectedSite]) -> VolumeResult:
    """Return the result of a command from the state of the sites that it has left. Raises UserError."""

    def extract(sites: Sequence[InspectedSite]) -> list[object]:
        return [(volume.settings, volume.pending, volume.is_paired) for _, volume in list_replicas(sites)]

    if not (replicas := list_replicas(after)):
        raise UserError(f"volume {name} has been removed by a reload", fix="see pairvol events")

    sites = (VolumeAtSite(site.facts.name, each.settings.lun, each.location, each.urls) for site, each in replicas)
    _, volume = replicas[0]
    summary = asdict(VolumeSummary.of(name, volume.wwid, volume.settings))
    has_new_group = bool(before) and is_new_group(before, name, volume.settings.group)
    return VolumeResult(
        **summary, is_changed=extract(before) != extract(after), sites=tuple(sites), has_new_group=has_new_group
    )


async def wait_until_protected(context: Context, result: VolumeResult) -> VolumeResult:
    """Wait for the initial copy and, with automatic failover, the arbiter. Add the state, and any warning."""
    wait = Wait(context)
    while True:
        if (control := open_volume(context, result.name).control) is None:
            raise UserError(
                f"volume {result.name} has been removed or unpaired by another command",
                fix="see pairvol events, and repeat the command if necessary",
            )

        replica = control.replica
        warning, timeout_seconds = _assess(context, replica)
        is_copying = replica.state is PairState.COPY and replica.is_connected
        waited_seconds = 0.0 if is_copying else wait.idle_seconds  # a copy may take any time
        if not warning or waited_seconds >= timeout_seconds:
            is_protected = failover_state.get_protection(replica) is Protection.PROTECTED
            return replace(
                result,
                state=quorum_state.format_state(replica),
                is_protected=is_protected,
                warning=warning or result.warning,
            )

        progress = Progress(f"waiting: {failover_state.get_protection(replica).describe(replica.sites.peer)}")
        if replica.state is not PairState.PAIR:
            progress = measure_progress([build_pair_status(replica)])
        await wait.pause(progress, has_advanced=is_copying)


def _assess(context: Context, replica: Replica) -> tuple[str, float]:
    """Return why the pair is not protected yet, or "", and how many seconds it is worth waiting for that to change.

    The pair must first be in sync, or armed if it is a quorum disk. Automatic failover then needs an arbiter. The time
    is 0 unless the cause is likely to end by itself.
    """
    config = context.array.config
    protection = failover_state.get_protection(replica)
    if not replica.is_connected:
        return f"not replicated, because {config.peer_site_name} is not connected; see pairvol health", 0.0
    if replica.state is PairState.SMPL:
        return "not replicated, because another command has deleted the pair; see pairvol health", 0.0
    if quorum_state.awaits_arming(replica):
        return "no host can win the quorum disk, because it is not armed yet; see pairvol health", SETTLE_SECONDS
    is_armed = build_pair_status(replica).is_armed
    if replica.state is PairState.PSUS and not is_armed:
        command = format_command("pairvol pair resync {}", replica.identity.name)
        return f"not replicated, because the pair is split; run {command}", 0.0
    if replica.state is not PairState.PAIR and not is_armed:
        return "not replicated, because an error has suspended the pair; see pairvol health", SETTLE_SECONDS

    if protection in (Protection.PROTECTED, Protection.NONE):
        return "", 0.0
    if config.witness is None and not replica.identity.is_active_active:
        text = "without a witness, the loss of the primary site needs a forced takeover; run pairvol witness set TOKEN"
        return text, SETTLE_SECONDS if failover_state.awaits_arbiter(replica) else 0.0
    if config.witness is None:
        return "no automatic failover, because there is no witness; run pairvol witness set TOKEN", 0.0

    reason = protection.describe(config.peer_site_name, config.site_name)
    needs_witness = protection in (Protection.WITNESS_UNUSABLE, Protection.WITNESS_UNUSABLE_AT_PEER)
    seconds = WITNESS_SECONDS if needs_witness else SETTLE_SECONDS
    return f"no automatic failover, because {reason}; see pairvol health", seconds
