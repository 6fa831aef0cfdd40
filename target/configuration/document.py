"""The inverse of the parser: a configuration as a TOML document, and the differences between two configurations."""

import json
from collections.abc import Iterator
from typing import Any

from storage_model.options.broker import BROKER_KEYS, Broker
from storage_model.options.secret import SecretSource
from storage_model.options.sizes import format_exact_size
from target.configuration.access import AccessConfig
from target.configuration.config import ArrayConfig
from target.configuration.drop_ins import Document
from target.configuration.pairs import PairConfig
from target.configuration.portals import PortalGroupConfig
from target.configuration.remote_copy import RemoteCopyConfig
from target.configuration.volumes import VolumeConfig
from target.configuration.web import WebConfig
from target.configuration.witness import WitnessConfig

_ENTRY_LABELS = {
    "volumes": ("volume", "name"),
    "pairs": ("pair", "name"),
    "portal_groups": ("portal group", "tag"),
    "access": ("access rule for", "initiator"),
}


def config_document(config: ArrayConfig) -> Document:
    """Return a document that parses to ``config``. It has the locations of secrets, never their values."""
    sections = {
        "array": _table(
            site=config.site,
            iqn=config.iqn,
            serial=config.serial,
            state_dir=config.state_dir,
            portals=[str(portal) for portal in config.portals],
            copy_rate=_format_rate(config.copy_rate),
            background_rate=format_exact_size(config.background_rate),
            allow_faults=config.allow_faults or None,
        ),
        "portal_groups": [_portal_group_table(group) for group in config.portal_groups],
        "remote_copy": config.remote_copy and _link_table(config.remote_copy),
        "witness": config.witness and _witness_table(config.witness),
        "volumes": [volume_table(volume) for volume in config.volumes],
        "pairs": [_pair_table(pair) for pair in config.pairs],
        "access": [_rule_table(rule) for rule in config.access],
        "discovery": _accounts(config.discovery),
        "login": {key: int(value) if value.isdecimal() else value for key, value in config.login},
        "events": config.broker and _events_table(config.broker),
        "http": config.web and _web_table(config.web),
    }
    return {name: section for name, section in sections.items() if section}


def describe_changes(old: ArrayConfig, new: ArrayConfig) -> list[str]:
    """Return one line for each added or removed section and each changed key, such as ``volume db: added``."""
    before, after = dict(_label_tables(config_document(old))), dict(_label_tables(config_document(new)))
    lines = [f"{label}: removed" for label in before if label not in after]
    for label, table in after.items():
        if label not in before:
            lines.append(f"{label}: added")
            continue
        for key in before[label] | table:
            values = [json.dumps(each[key]) if key in each else "unset" for each in (before[label], table)]
            if values[0] != values[1]:
                lines.append(f"{label}: {key}: {values[0]} -> {values[1]}")
    if not lines and old.access != new.access:
        lines.append("access rules: reordered")
    return lines


def _label_tables(document: Document) -> Iterator[tuple[str, Document]]:
    for section, value in document.items():
        if section not in _ENTRY_LABELS:
            yield f"[{section}]", value
            continue
        kind, key = _ENTRY_LABELS[section]
        counts: dict[str, int] = {}
        for entry in value:
            label = f"{kind} {entry[key]}"
            counts[label] = counts.get(label, 0) + 1  # several access rules may have the same pattern
            yield (label if counts[label] == 1 else f"{label} (number {counts[label]})"), entry


def _table(**values: Any) -> Document:
    return {key: value for key, value in values.items() if value is not None and value != ""}


def _format_rate(bytes_per_second: int) -> str:
    return format_exact_size(bytes_per_second) if bytes_per_second else "unlimited"


def _secret(name: str, source: SecretSource | None) -> Document:
    return {} if source is None else _table(**{f"{name}_file": source.file, f"{name}_env": source.variable})


def volume_table(volume: VolumeConfig) -> Document:
    """Return the ``[[volumes]]`` entry of ``volume``."""
    return _table(
        name=volume.name,
        lun=volume.lun,
        ldev=volume.ldev,
        size=volume.size_bytes and format_exact_size(volume.size_bytes),
        file=volume.file,
        memory=volume.memory or None,
        nbd=volume.nbd,
        rbd=volume.rbd,
        ceph_conf=volume.ceph_conf,
        ceph_user=volume.ceph_user,
        block=volume.block_length,
        physical=volume.physical_block_length,
        provisioning="thin" if volume.thin else "full",
        write_protected=volume.write_protected or None,
        removable=volume.removable or None,
        encrypted=volume.encrypted or None,
        quorum=volume.quorum or None,
        pending=volume.pending and volume.pending.value,
        **volume.inquiry_fields,
    )


def _pair_table(pair: PairConfig) -> Document:
    return _table(
        name=pair.name,
        volume=pair.volume,
        group=pair.group,
        fence=pair.fence.name.lower(),
        copy_rate=None if pair.copy_rate is None else _format_rate(pair.copy_rate),
        stretched=pair.is_stretched,
        reads="lease" if pair.uses_read_lease else None,
    )


def _portal_group_table(group: PortalGroupConfig) -> Document:
    return _table(
        tag=group.tag,
        portals=[str(portal) for portal in group.portals] or None,
        alua=str(group.access_state),
        redirect=group.redirect,
        advertise=list(group.advertise) or None,
    )


def _link_table(link: RemoteCopyConfig) -> Document:
    tls = link.tls
    return _table(
        listen=str(link.listen),
        peer=str(link.peer),
        second_peer=link.second_peer and str(link.second_peer),
        peer_site=link.peer_site,
        peer_serial=link.peer_serial,
        wait_for_peer=link.waits_for_peer or None,
        certificate_file=tls and tls.certificate_file,
        private_key_file=tls and tls.private_key_file,
        ca_file=tls and tls.ca_file,
    )


def _witness_table(witness: WitnessConfig) -> Document:
    return _table(
        endpoints=[endpoint.url for endpoint in witness.endpoints],
        user=witness.user,
        **_secret("password", witness.password),
        ca_file=witness.ca_file,
        certificate_file=witness.certificate_file,
        private_key_file=witness.private_key_file,
    )


def _rule_table(rule: AccessConfig) -> Document:
    return _table(
        initiator=rule.initiator,
        addresses=[str(network) for network in rule.addresses] or None,
        luns=None if rule.luns is None else list(rule.luns),
        volumes=None if rule.volumes is None else list(rule.volumes),
        read_only=rule.read_only or None,
        admin=rule.admin or None,
        near=rule.near,
        **_accounts(rule),
    )


def _accounts(rule: AccessConfig) -> Document:
    table: Document = {}
    for name, account in (("chap", rule.chap), ("mutual", rule.mutual)):
        if account is not None:
            table |= {f"{name}_user": account.user, **_secret(f"{name}_secret", account.secret)}
    return table


def _events_table(broker: Broker) -> Document:
    url = f"{'mqtts' if broker.tls else 'mqtt'}://{f'{broker.user}@' if broker.user else ''}{broker}"
    return _table(broker=url, **{key: getattr(broker, key) for key in BROKER_KEYS})


def _web_table(web: WebConfig) -> Document:
    return _table(
        listen=str(web.address),
        token_file=web.token and web.token.file,
        other=web.peer_url,
        hosts=list(web.hosts) or None,
    )
