"""The state of a volume at each site, from which the volume commands compute their plans, and ``volume list``. [IO]"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from msgspec import field
from msgspec.structs import asdict

from storage_model.errors import UnknownName, UserError, suggest_name
from storage_model.formats import Message, Request
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.replica_state import DataState
from storage_model.pair.states import PairRole
from storage_model.quoting import shorten
from target.api.commands.volumes import VOLUME_LIST, ListedVolume, VolumeListRequest, VolumeListResult, VolumeSummary
from target.api.plan import Loss, LossKind
from target.array.portals import list_portals
from target.catalog.settings import Mode, VolumeSettings
from target.catalog.tuning import NO_TUNING, Tuning
from target.configuration.pairs import describe_settings
from target.configuration.rules import SiteInventory
from target.configuration.volumes import Pending, VolumeConfig, check_name, explain_hand_written
from target.management.execution.context import Context, Site, handles, step
from target.management.execution.space import measure_allocation
from target.management.reconcile.site_volume import SiteVolume
from target.replication.replica import divergence
from target.replication.resync.data_scan import Content, scan_content


class VolumeSurvey(Message, frozen=True):
    """A volume at one site. The size in ``settings`` is the one that hosts see."""

    untuned_settings: VolumeSettings = field(name="settings")
    location: str
    wwid: str
    urls: tuple[str, ...]
    pending: Pending | None
    is_offline: bool
    pair_state: str
    """The name of the ``PairState``, or "" if the volume has no pair."""
    role: PairRole
    is_current: bool
    """False if the replica lacks writes, or may lack them."""
    is_managed: bool
    """True if commands have added the volume, and False if the configuration file or an option defines it."""
    reserved_by: tuple[str, ...]
    used_by: tuple[str, ...]
    is_named_by_lun: bool
    """True if an access rule lists the volume's LUN."""
    has_snapshots: bool
    group_snapshots: tuple[str, ...]
    """The usable snapshots that include other volumes too."""
    pairing_obstacle: str
    is_half_copied: bool = False
    tuning: Tuning = NO_TUNING
    """The link protocol has the tuning beside the other settings; :attr:`settings` combines them."""
    hidden_from: tuple[str, ...] = ()
    """Those of ``reserved_by`` that are logged in here, but have no access to the volume."""

    @property
    def settings(self) -> VolumeSettings:
        return replace(self.untuned_settings, tuning=self.tuning)

    @property
    def has_pair(self) -> bool:
        return self.settings.mode is not Mode.LOCAL

    @property
    def is_paired(self) -> bool:
        return self.role is not PairRole.SMPL


class SiteSurvey(Message, frozen=True):
    """A site, with respect to one volume name. ``source`` is its configuration file."""

    name: str
    serial: str
    source: str
    volume: VolumeSurvey | None
    epoch: int
    """The committed epoch of the pair of that name, which may have been deleted."""
    was_removed: bool
    inventory: SiteInventory
    avoided_luns: tuple[int, ...]
    """The LUNs of exports and of recently removed volumes."""
    known_luns: tuple[int, ...]
    """The LUNs at which hosts may still have a disk, such as an export that has ended."""
    volumes_by_wwid: dict[str, str]
    logged_in: tuple[str, ...]
    offline_groups: tuple[str, ...] = ()

    @property
    def volumes_by_lun(self) -> dict[int, str]:
        return {each.lun: each.volume for each in self.inventory.members}


class VolumeRequest(Request, frozen=True):
    name: str


@dataclass(frozen=True, slots=True)
class InspectedSite:
    """A site at which a command can run steps, and its facts."""

    site: Site
    facts: SiteSurvey


def open_volume(context: Context, name: str) -> SiteVolume:
    """Return the volume ``name`` of this site, which need not exist. Raises UserError for an invalid name."""
    return SiteVolume(context.array, context.reloader, check_name(name, "volume name"))


def describe_volume(context: Context, volume: SiteVolume) -> VolumeSurvey:
    """Collect the state of a configured volume, without any I/O to it."""
    array = context.array
    config = context.reloader.config
    volume_config = volume.require()
    unit = array.units[volume_config.lun]
    control = volume.control

    settings = describe_settings(volume_config, config.find_pair(volume_config), unit.volume.size_bytes)
    if settings.mode is not Mode.LOCAL and control is not None:
        settings = settings.with_pair(control.replica.settings)  # the configured ones may not be in force yet

    records = array.snapshots.table.list_records(volume=volume_config.name)
    snapshots = [each for each in records if each.is_usable and not each.kind.is_temporary]
    # A snapshot of a group has one record for each volume, all with the same number.
    group_snapshots = [each for each in snapshots if len(array.snapshots.table.list_records(number=each.number)) > 1]

    reserved_by = volume.list_reserving_hosts()
    nexuses = [each.nexus for each in array.portal.logged_in if each.nexus is not None]
    logged_in = {each.initiator_name for each in nexuses}
    admitted = {each.initiator_name for each in nexuses if unit.lun in array.server.nexuses.visible_units(each)}

    return VolumeSurvey(
        untuned_settings=replace(settings, tuning=NO_TUNING),
        tuning=replace(settings.tuning, write_cache=settings.tuning.write_cache or volume_config.write_cache),
        location=str(volume.path or volume_config.remote_url or "memory"),
        wwid=unit.identity.linux_wwid,
        urls=tuple(f"iscsi://{portal.address}/{config.iqn}/{volume_config.lun}" for portal in list_portals(array)),
        pending=volume_config.pending,
        is_offline=volume_config.name not in array.volumes,
        pair_state="" if control is None else control.status().state_name,
        role=PairRole.SMPL if control is None else control.replica.role,
        is_current=control is None or control.replica.current.data is DataState.UP_TO_DATE,
        is_half_copied=control is not None and divergence.is_half_copied(control.replica),
        is_managed=volume_config.is_managed,
        reserved_by=tuple(reserved_by),
        hidden_from=tuple(host for host in reserved_by if host in logged_in - admitted),
        used_by=tuple(volume.list_users()),
        is_named_by_lun=any(volume_config.lun in (rule.luns or ()) for rule in config.access),
        has_snapshots=bool(snapshots),
        group_snapshots=tuple(each.name for each in group_snapshots),
        pairing_obstacle=volume_config.pairing_obstacle,
    )


@step("volume.inspect", is_read_only=True)
async def inspect_site(context: Context, request: VolumeRequest) -> SiteSurvey:
    """Return this site's state of the volume, which need not exist, and the names, LUNs and WWIDs in use here."""
    array = context.array
    config = context.reloader.config
    history = context.reloader.lun_history
    volume = open_volume(context, request.name)
    await array.volumes.usage.measure_new_volume(volume.name)  # volume add ends with this step at each site

    is_known = volume.config is not None and volume.config.lun in array.units
    return SiteSurvey(
        context.site,
        config.serial,
        config.source,
        describe_volume(context, volume) if is_known else None,
        epoch=array.metadata.load_pair(volume.name).committed.epoch,
        was_removed=any(record.name == volume.name for record in history),
        inventory=array.remote.inventory,
        avoided_luns=(*(record.lun for record in history), *array.volumes.exports.list_luns()),
        known_luns=tuple(array.server.attachments.list_known_luns()),
        volumes_by_wwid={
            array.units[each.lun].identity.linux_wwid: each.name for each in config.volumes if each.lun in array.units
        },
        logged_in=tuple({each.nexus.initiator_name for each in array.portal.logged_in if each.nexus is not None}),
        offline_groups=tuple(sorted(array.volumes.offline.group_names)),
    )


@step("volume.probe", is_read_only=True)
async def probe_data(context: Context, request: VolumeRequest) -> Content:
    """Search the online volume for data, by the same test as ``pairvol cci paircreate``."""
    volume = context.array.volumes[request.name]
    return await volume.stalls.run_while_responding(lambda: scan_content(volume.filter))


@step("volume.measure-data", is_read_only=True)
async def measure_data(context: Context, request: VolumeRequest) -> int:
    """Return the bytes that a thin copy of the volume or pair needs, or 0 if that is unknown."""
    name = next((pair.volume for pair in context.reloader.config.pairs if pair.name == request.name), request.name)
    served = context.array.volumes.get(name)
    backed = None if served is None else served.backend.backed
    missing_bytes = 0 if backed is None else REGION_BYTES * len(await backed.list_missing_data())
    return missing_bytes + await measure_allocation(open_volume(context, name).path)


async def inspect_sites(sites: Iterable[Site], name: str) -> list[InspectedSite]:
    return [InspectedSite(site, await site.run(inspect_site, VolumeRequest(name))) for site in sites]


def list_replicas(sites: Iterable[InspectedSite]) -> list[tuple[InspectedSite, VolumeSurvey]]:
    """Return the sites that have the volume, each with its state there."""
    return [(each, each.facts.volume) for each in sites if each.facts.volume is not None]


def list_dead_hosts(
    sites: Sequence[InspectedSite], name: str, replicas: Iterable[tuple[InspectedSite, VolumeSurvey]]
) -> tuple[str, ...]:
    """Return the hosts that are registered with the volume or reserve it. Raises UserError if one can use it."""
    hosts = sorted({host for _, volume in replicas for host in volume.reserved_by})
    admitted: set[str] = set()
    for site in sites:
        hidden_from = () if site.facts.volume is None else site.facts.volume.hidden_from
        admitted |= set(site.facts.logged_in).difference(hidden_from)

    if live := [host for host in hosts if host in admitted]:
        raise UserError(
            f"volume {name} is reserved or registered by {', '.join(live)}",
            fix="log that host out, or end its access with pairvol host remove HOST --volume NAME,"
            " or clear its keys with pairvol volume unreserve NAME",
        )
    return tuple(hosts)


def check_is_managed(site: InspectedSite, volume: VolumeSurvey, name: str, fix: str, option_fix: str) -> None:
    """Raise UserError if the volume is hand-written. See ``explain_hand_written`` for the fixes."""
    if not volume.is_managed:
        raise explain_hand_written(f"volume {name} at {site.facts.name}", site.facts.source, fix, option_fix)


def describe_lost_registration(name: str, host: str) -> Loss:
    return Loss(
        LossKind.HOST_DISK, name, f"{host}, which is not logged in, loses its registration or reservation on {name}"
    )


@handles(VOLUME_LIST)
async def list_volumes(context: Context, request: VolumeListRequest) -> VolumeListResult:
    """Return the selected volumes of this array, in the order of their LUNs."""
    rows = []
    served = context.array.volumes
    await served.usage.measure()

    await context.array.report_turns.take()
    for volume in sorted(_select_volumes(context, request.name), key=lambda volume: volume.lun):
        if volume.lun in context.array.units:  # a reload may be removing it
            facts = describe_volume(context, open_volume(context, volume.name))
            row = ListedVolume(
                **asdict(VolumeSummary.of(volume.name, facts.wwid, facts.settings)),
                file=facts.location,
                urls=facts.urls,
                pending="" if facts.pending is None else facts.pending.value,
                is_offline=facts.is_offline,
                pair_state=facts.pair_state,
                reserved_by=facts.reserved_by,
                used_bytes=served.usage.get_used_bytes(volume.name),
            )
            rows.append(row)
    return VolumeListResult(context.site, tuple(rows))


def _select_volumes(context: Context, name: str | None) -> Sequence[VolumeConfig]:
    """Return the volumes that the name of a group or a volume selects, or all for None. Raises UnknownName."""
    volumes = context.reloader.config.volumes
    if name is None:
        return volumes

    groups = context.array.volumes.groups
    selected = {member.volume for member in groups.select(name)}
    if not selected:
        raise UnknownName(
            f"{context.site} has no volume or group {shorten(name)}{suggest_name(name, groups.names)}", name
        )
    return [volume for volume in volumes if volume.name in selected]
