"""The derivation of an array's configuration from the hand-written file, the site record and the catalog.

Each setting has one owner. A volume, the link, the witness or the site's identity belongs either to the file or to the
commands. The file can only add to what the commands have set, such as further volumes, access rules or a copy rate.

The catalog comes from the peer too, and so must never keep the array from starting. No combination of the
values that commands have accepted causes an error here.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from ipaddress import ip_network
from pathlib import PurePath

from storage_model.errors import UserError
from storage_model.options.address import is_loopback
from storage_model.options.secret import Secret
from target.catalog.catalog import Account, Catalog
from target.catalog.settings import Fence, Mode, ReadMode, VolumeSettings
from target.catalog.witness import WitnessSettings
from target.configuration.access import AccessConfig
from target.configuration.config import ArrayConfig
from target.configuration.pairs import PairConfig
from target.configuration.portals import DEFAULT_GROUP_TAG, PortalGroupConfig
from target.configuration.remote_copy import RemoteCopyConfig
from target.configuration.schema import Document, Origin, Table
from target.configuration.site_record import Setup, SiteRecord, VolumeRecord
from target.configuration.volumes import MAX_LUN, VolumeConfig, check_name
from target.configuration.witness import WitnessConfig, parse_endpoint
from target.iscsi.access import NOBODY
from target.network.key_pair import KeyPair

_SAME_VERSION = "use the same version of pairvol at both sites"
WEB_PASSWORD = "http.token"  # noqa: S105 - a file in the directory of secrets


@dataclass(frozen=True, slots=True)
class Sources:
    """The inputs of a configuration. ``file`` is the parsed hand-written file."""

    file: Document = field(default_factory=dict)
    record: SiteRecord = field(default_factory=SiteRecord)
    catalog: Catalog = field(default_factory=Catalog)


def derive_config(written: ArrayConfig, record: SiteRecord, catalog: Catalog) -> ArrayConfig:
    """Return the hand-written configuration with the settings of the commands. Raises UserError if both set one."""
    config = written if record.setup is None else _add_setup(written, record.setup)
    config = _add_web_ui(_add_volumes(config, record), record)
    access = (*derive_access_rules(catalog, config.serial), *config.access)
    return replace(config, access=access, api=record.api, witness=config.witness or derive_witness(catalog.witness))


def keep_closed(config: ArrayConfig, record: SiteRecord) -> ArrayConfig:
    """Return the final ``config``, with a rule that admits nobody if it has none and the array must not be open."""
    if config.access or not record.requires_rule:
        return config
    return replace(config, access=(AccessConfig(initiator=NOBODY, volumes=()),))


def is_closed(config: ArrayConfig) -> bool:
    """Return True if ``config`` has only the rule from :func:`keep_closed`."""
    return [rule.initiator for rule in config.access] == [NOBODY]


def check_catalog(catalog: Catalog) -> None:
    """Raise UserError if a catalog from the peer has a value that no command accepts. Call this before storing it."""
    for name, entry in catalog.volumes.items():
        _check_volume(name, entry.settings)
    derive_witness(catalog.witness)
    try:
        list(derive_access_rules(catalog, ""))
    except ValueError as error:
        raise UserError(f"a host has invalid settings: {error}", fix=_SAME_VERSION) from None


def _refuse_keys(table: Table, *keys: str, fix: str = "") -> None:
    for key in sorted(table.origin.given_keys.intersection(keys)):
        problem = f"{table.origin.label(key)} is already set by a pairvol command"
        raise UserError(problem, fix=f"remove it from the file{fix and f', and use {fix}'}")


def _add_setup(config: ArrayConfig, setup: Setup) -> ArrayConfig:
    _refuse_keys(config, "site", "serial", "iqn")
    if config.remote_copy is not None:
        problem = f"{config.source}: [remote_copy] is not possible at a site from pairvol init or join"
        raise UserError(problem, fix="remove it from the file, and use pairvol site set --link-address")
    config = replace(config, site=setup.site, serial=setup.serial, iqn=setup.iqn, remote_copy=_derive_link(setup))
    return _add_portals(replace(config, setup=setup), setup)


def _add_portals(config: ArrayConfig, setup: Setup) -> ArrayConfig:
    """Add the site's portal group. The file may give it further keys, and may define other groups."""
    tag = setup.portal_group_tag
    groups = {each.tag: each for each in config.portal_groups}
    group = groups.get(tag, PortalGroupConfig(tag=tag))
    for table in (config, group):
        _refuse_keys(table, "portals", fix="pairvol site set --portal")

    # Behind NAT, the site listens on a local address, and discovery must report the public one.
    portals = tuple(dict.fromkeys(map(setup.localize, setup.portals)))
    if portals != setup.portals:
        _refuse_keys(group, "advertise", fix="pairvol site set --portal")
        groups[tag] = group = replace(group, advertise=tuple(map(str, setup.portals)))

    # The addresses of the default group are a key of [array], and those of any other are in its own section.
    if tag != DEFAULT_GROUP_TAG:
        groups[tag] = replace(group, portals=portals)
    return replace(config, portals=portals if tag == DEFAULT_GROUP_TAG else (), portal_groups=tuple(groups.values()))


def _derive_link(setup: Setup) -> RemoteCopyConfig | None:
    if (peer := setup.peer) is None:
        return None
    return RemoteCopyConfig(
        origin=Origin("the link", option_names={}),
        listen=setup.local_link_address,
        peer=peer.address,
        second_peer=peer.second_address,
        peer_site=peer.site,
        peer_serial=setup.peer_serial,
        key_pair=setup.key_pair,
        trusted="".join(peer.certificates),
    )


def _add_web_ui(config: ArrayConfig, record: SiteRecord) -> ArrayConfig:
    if (address := record.web_address) is None:
        return config
    _refuse_keys(config.http, "listen", fix="pairvol site set --http")
    generated = None if is_loopback(address.host) else str(PurePath(str(config.state_dir), "secrets", WEB_PASSWORD))
    return replace(config, http=replace(config.http, listen=address, token_file=config.http.token_file or generated))


def _add_volumes(config: ArrayConfig, record: SiteRecord) -> ArrayConfig:
    """Return ``config`` with the volumes and pairs of the site record. Raises UserError if the file has one too."""
    named = [(each, each.name) for each in config.volumes] + [(each, each.volume) for each in config.pairs]
    for table, name in named:
        if name in record.volumes:
            raise UserError(
                f"{table.origin}: volume {name} belongs to pairvol volume add",
                fix="remove that section, or give it another name",
            )
    for name, volume in record.volumes.items():
        _check_volume(name, volume.settings)

    volumes = [derive_volume(name, each) for name, each in record.volumes.items()]
    pairs = [_derive_pair(name, each) for name, each in record.volumes.items() if each.origin is not None]
    for derived in volumes:
        derived.check()
    return replace(config, volumes=(*config.volumes, *volumes), pairs=(*config.pairs, *pairs))


def check_volume(name: str, volume: VolumeRecord) -> None:
    """Raise UserError unless a site record can have ``volume``."""
    _check_volume(name, volume.settings)
    derive_volume(name, volume).check()


def _check_volume(name: str, settings: VolumeSettings) -> None:
    """Raise UserError for values that no command accepts. They come from the peer, and a name is part of a path."""
    check_name(name, "volume name")
    check_name(settings.group or name, f"volume {name}: group")
    if settings.lun > MAX_LUN or settings.block not in (512, 4096):
        raise UserError(f"volume {name} has invalid settings", fix=_SAME_VERSION)


def derive_volume(name: str, volume: VolumeRecord) -> VolumeConfig:
    """Return the configuration of a volume that commands manage."""
    settings = volume.settings
    store = volume.store
    return VolumeConfig(
        origin=Origin(f"volume {name}", option_names={}),
        is_managed=True,
        name=name,
        lun=settings.lun,
        ldev=volume.ldev,
        size_bytes=None if store.nbd is not None else settings.size_bytes,
        file=store.file,
        nbd=store.nbd,
        rbd=store.rbd,
        ceph_conf=store.ceph_conf,
        ceph_user=store.ceph_user,
        block_length=settings.block,
        physical_block_length=settings.physical,
        is_thin=settings.is_thin,
        quorum=settings.is_quorum,
        # Only a replicated volume has an origin. Its group is a setting of its pair instead.
        group=(settings.group or None) if volume.origin is None else None,
        write_protected=volume.is_write_protected,
        pending=volume.pending,
        needs_backup=volume.needs_backup,
        source_point=volume.source_point,
        tuning=settings.tuning,
    )


def _derive_pair(name: str, volume: VolumeRecord) -> PairConfig:
    settings = volume.settings
    return PairConfig(
        origin=Origin(f"volume {name}", option_names={}),
        name=name,
        volume=name,
        group=settings.group,
        fence=settings.fence.level,
        has_auto_failover=settings.fence is Fence.AUTO,
        is_active_active=settings.mode is Mode.ACTIVE_ACTIVE,
        uses_read_lease=settings.reads is ReadMode.LEASE,
        copy_rate=settings.tuning.copy_rate,
    )


def derive_access_rules(catalog: Catalog, serial: str) -> Iterator[AccessConfig]:
    """Yield the rules for the hosts at the array ``serial``, which is "" for a single array that has generated it."""
    for name, host in sorted(catalog.hosts.items()):
        own_serial = serial or next((each.site for each in host.volume_mappings), host.near)
        yield AccessConfig(
            origin=Origin(f"host {name}", option_names={}),
            initiator=name,
            addresses=tuple(map(ip_network, host.addresses)),
            volumes=tuple(catalog.list_host_volumes(host, own_serial)),
            read_only=host.is_read_only,
            near=host.near == own_serial if host.near else None,
            shim=True,
            is_shared=True,
            chap_user=None if host.chap is None else host.chap.user,
            chap_secret_value=_make_secret(host.chap),
            mutual_user=None if host.mutual is None else host.mutual.user,
            mutual_secret_value=_make_secret(host.mutual),
        )


def _make_secret(account: Account | None) -> Secret | None:
    return None if account is None else Secret(account.secret.encode())


def derive_witness(settings: WitnessSettings | None) -> WitnessConfig | None:
    """Return the configuration of a witness. Raises UserError for a URL that ``witness set`` has not accepted."""
    if settings is None or not settings.endpoints:
        return None
    has_key_pair = settings.certificate is not None and settings.private_key is not None
    return WitnessConfig(
        origin=Origin("witness set", option_names={}),
        endpoints=tuple(parse_endpoint(each, "witness set") for each in settings.endpoints),
        user=settings.user or "",
        password_value=None if settings.password is None else Secret(settings.password.encode()),
        trusted=settings.ca,
        key_pair=KeyPair(str(settings.certificate), str(settings.private_key)) if has_key_pair else None,
    )
