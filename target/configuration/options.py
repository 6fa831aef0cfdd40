"""The settings on the command line of ``pairvol serve``, which become tables for the parser of the file.

Each table has an ``Origin`` that makes the parser's errors name the option.
"""

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from storage_model.errors import UserError, did_you_mean
from target.configuration.access import AccessConfig, ChapConfig, check_luns
from target.configuration.config import ArrayConfig, ArraySection
from target.configuration.login import LoginSection
from target.configuration.portals import (
    DEFAULT_GROUP_TAG,
    MAX_PORTAL_GROUPS,
    MAX_PORTALS,
    PortalGroupConfig,
    all_portal_groups,
)
from target.configuration.schema import (
    FILE_ONLY,
    Document,
    Key,
    Metavar,
    Origin,
    Table,
    list_keys,
    read_keys,
    read_table,
    write_table,
)
from target.configuration.volumes import VolumeConfig

_ARRAY_OPTIONS = {"iqn": "--iqn", "background_rate": "--background-rate", "allow_faults": "--allow-faults"}
_HTTP_OPTIONS = {"listen": "--http"}
_EVENTS_OPTIONS = {"broker": "--broker"}
_SINGULARS = {"addresses": "address", "luns": "lun", "volumes": "volume"}
"""The settings that are repeated to build a list."""


def apply_options(config: ArrayConfig, options: Mapping[str, Any]) -> ArrayConfig:
    """Return ``config`` with the settings of all options except ``--volume`` and ``--state-dir``. Raises UserError.

    ``options`` has the parsed arguments by their argparse names, with None for an option that was not given.
    """
    http = options["http"][-1] if options["http"] else None
    config = _override_portals(config, options["portal"] or (), options["advertise"] or (), bool(options["volume"]))
    config = override_addresses(config, http=http, broker=options["broker"])

    for text in options["trace"] or ():
        check_trace_option(text)

    access = tuple(parse_access_option(text, number) for number, text in enumerate(options["access"] or ()))
    check_luns(access, {volume.lun for volume in config.volumes})
    config = replace(config, access=config.access + access, trace=tuple(options["trace"] or ()))

    if options["discovery"] is not None:
        config = replace(config, discovery=_parse_settings(ChapConfig, options["discovery"], "--discovery"))
    if options["login"]:
        config = replace(config, login_section=_override_login(config.login_section, options["login"]))

    values = {key: value for key, value in _collect(options, _ARRAY_OPTIONS).items() if value}
    return replace(config, **read_keys(list_keys(ArraySection), values, Origin(option_names=_ARRAY_OPTIONS)))


def override_addresses(
    config: ArrayConfig, *, portal: str | None = None, http: str | None = None, broker: str | None = None
) -> ArrayConfig:
    """Return ``config`` with the values of the options that have these names. Raises UserError."""
    if portal is not None:
        config = _override_portals(config, [portal], (), has_volumes=False)
    if http is not None:
        config = replace(config, http=_override(config.http, {"listen": http}, Origin(option_names=_HTTP_OPTIONS)))
    if broker is not None:
        events = _override(config.events, {"broker": broker}, Origin(option_names=_EVENTS_OPTIONS))
        config = replace(config, events=events)
    return config


def check_trace_option(text: str) -> None:
    """Raise UserError for a ``--trace`` that is a mistyped word, and not the path of a capture."""
    if text != "cdb" and text.isalnum():
        raise UserError(f"--trace {text}: must be cdb, or a file name such as {text}.pcapng")


def _collect(options: Mapping[str, Any], names: Mapping[str, str]) -> Document:
    """Return the table of the options that were given. ``names`` has the option for each key."""
    values = {key: options[name.removeprefix("--").replace("-", "_")] for key, name in names.items()}
    return {key: value for key, value in values.items() if value is not None}


def _override[TableT: Table](table: TableT, values: Document, origin: Origin) -> TableT:
    """Return ``table`` with the ``values`` from ``origin``. Errors about its other keys still name the file."""
    labels = {origin.path(key): table.origin.label(key) for key in write_table(table) if key not in values}
    origin = Origin(origin.source, option_names=origin.option_names, labels=labels)
    result = replace(table, origin=origin, **read_keys(list_keys(type(table)), values, origin))
    result.check()
    return result


def _override_login(login: LoginSection, texts: Sequence[str]) -> LoginSection:
    """Apply each ``--login KEY=VALUE``. The last value of a key applies, but all must be valid."""
    keys = list_keys(LoginSection)
    values: Document = {}
    origin = Origin("--login", option_names={})
    for text in texts:
        name, _, value = text.partition("=")
        if name not in keys:
            raise UserError(f"--login {text}: {name!r} is not one of {', '.join(keys)}{did_you_mean(name, keys)}")
        values[name] = _convert_number(keys[name], value)
        read_keys(keys, {name: values[name]}, origin)
    return _override(login, values, origin)


def _convert_number(key: Key, text: str) -> int | str:
    """Return ``text`` as a number if the key takes one. The parser rejects any other text for such a key."""
    return int(text) if key.kind is int and re.fullmatch("[0-9]{1,19}", text) else text


def list_settings(table: type[Table]) -> dict[str, Key]:
    """Return the keys that a comma-separated option can set, by the name of the setting."""
    keys = (key for key in list_keys(table).values() if FILE_ONLY not in key.markers)
    return {_SINGULARS.get(key.name, key.name.replace("_", "-")): key for key in keys}


def describe_setting(name: str, key: Key) -> str:
    """Return the syntax of a setting, such as ``file=PATH``."""
    return name if key.kind is bool else f"{name}={(key.find(Metavar) or Metavar('…')).text}"


def parse_access_option(text: str, number: int = 0) -> AccessConfig:
    """Parse ``--access initiator=PATTERN,lun=N,read-only,…``, the option at the zero-based position ``number``."""
    return _parse_settings(AccessConfig, text, f"--access (number {number + 1})")


def _parse_settings[TableT: Table](table: type[TableT], text: str, where: str) -> TableT:
    """Parse ``NAME=VALUE,FLAG,…``. Raises UserError, which does not echo ``text``, because it may contain a secret."""
    kinds = (str, list, bool)  # the order in which an error lists the settings
    settings = dict(sorted(list_settings(table).items(), key=lambda item: kinds.index(item[1].kind)))

    values: Document = {}
    for item in text.split(","):
        name, _, value = item.partition("=")
        if (key := settings.get(name)) is None:
            known = ", ".join(describe_setting(*setting) for setting in settings.items())
            raise UserError(f"{where}: {name!r} is not one of {known}{did_you_mean(name, settings)}")
        needs_value = key.kind is not bool
        if bool(value) != needs_value:
            raise UserError(
                f"{where}: {name} {'takes no value' if value else f'needs a value ({name}=…)'}",
                fix=f"write {name}{'' if value else '=VALUE'}",
            )

        if key.kind is list:
            values.setdefault(key.name, []).append(value)
        elif key.name in values:
            raise UserError(f"{where}: {name} is given twice", fix="omit one of them")
        else:
            values[key.name] = value or True

    return read_table(table, values, Origin(where, option_names={key.name: name for name, key in settings.items()}))


def parse_volume_option(text: str, position: int) -> VolumeConfig:
    """Parse an option such as ``--volume 64MiB,file=PATH,block=4096,full``. Raises UserError.

    The size may be omitted for an existing file, and must be omitted for an RBD image or an NBD export. The
    zero-based ``position`` determines the default name, LUN and LDEV number.
    """
    where = f"--volume {text}"
    values = _split_volume_option(text, where)

    # These two flags stand for one key of the file.
    if "thin" in values and "full" in values:
        raise UserError(f"{where}: a volume is thin or full, not both", fix="omit one of them")
    for provisioning in ("thin", "full"):
        if values.pop(provisioning, False):
            values["provisioning"] = provisioning

    if "memory" in values and "file" in values:
        raise UserError(f"{where}: a volume is in memory or in a file, not both", fix="omit one of them")
    if values.keys().isdisjoint(("size", "file", "rbd", "nbd")):
        raise UserError(
            f"{where}: the size is missing", fix="give it first (such as 1GiB), or name an existing file=PATH"
        )

    # Errors about these keys are clear without the key's name, so their prefix is only the option.
    labels = dict.fromkeys(("name", "size", "block", "physical", "rbd", "nbd"), where)
    origin = Origin(where, option_names={"max_transfer": "max-transfer"}, labels=labels)
    return read_table(VolumeConfig, {"name": f"volume{position}"} | values, origin, position)


def list_volume_settings() -> dict[str, Key]:
    """Return the settings that can follow the size in ``--volume``, by name."""
    settings = list_settings(VolumeConfig) | {name: Key(name, name, bool, False) for name in ("thin", "full")}
    del settings["size"], settings["provisioning"]
    return settings


def _split_volume_option(text: str, where: str) -> Document:
    """Return the settings by key. The size comes first without a name, and ``thin`` and ``full`` are flags."""
    settings = list_volume_settings()
    items = text.split(",")
    values: Document = {}
    # The first item is the size, unless it names a setting with a value, such as file=PATH.
    first = settings.get(items[0].partition("=")[0])
    if first is None or first.kind is bool:
        values["size"] = items.pop(0)

    for item in items:
        name, _, value = item.partition("=")
        key = settings.get(name)
        needs_value = key is not None and key.kind is not bool
        if key is None or bool(value) != needs_value:
            known = ", ".join(describe_setting(*setting) for setting in settings.items())
            meant = "emulate" if name.endswith("profile") else name  # the closest spelling would be "file"
            raise UserError(f"{where}: {item!r} is not one of {known}{'' if key else did_you_mean(meant, settings)}")

        if key.name in values:
            raise UserError(f"{where}: {name} is given twice", fix="omit one of them")
        values[key.name] = _convert_number(key, value) if value else True
    return values


def _override_portals(
    config: ArrayConfig, portal: Sequence[str], advertise: Sequence[str], has_volumes: bool
) -> ArrayConfig:
    """Apply ``--portal`` and ``--advertise``, which replace all such addresses of each group that they name."""
    named = _read_by_tag(portal, "--portal", "portals")

    # The portals of the default group are stored apart from the other groups.
    portals = config.portals
    if DEFAULT_GROUP_TAG in named:
        portals = named.pop(DEFAULT_GROUP_TAG)["portals"]
    elif named and has_volumes:
        portals = ()  # with --volume there is no file, so this drops only the built-in default

    groups = {group.tag: group for group in config.portal_groups}
    for tag, values in named.items():
        groups[tag] = replace(groups.get(tag, PortalGroupConfig(tag=tag)), **values)
    if len(groups) > MAX_PORTAL_GROUPS or any(len(values["portals"]) > MAX_PORTALS for values in named.values()):
        raise UserError(f"--portal: at most {MAX_PORTAL_GROUPS} groups of {MAX_PORTALS} portals are possible")

    tags = {group.tag for group in all_portal_groups(portals, groups.values())}
    for text in advertise:
        if (tag := _split_tag(text, "--advertise")[1]) not in tags:
            raise UserError(
                f"--advertise {text}: there is no portal group {tag} (--portal HOST:PORT,{tag} creates it)",
                fix="add that option, or omit the tag",
            )
    for tag, values in _read_by_tag(advertise, "--advertise", "advertise").items():
        groups[tag] = replace(groups.get(tag, PortalGroupConfig(tag=tag)), **values)
    return replace(config, portals=portals, portal_groups=tuple(groups.values()))


def _read_by_tag(texts: Sequence[str] | None, option: str, key: str) -> dict[int, dict[str, Any]]:
    """Return the fields of each portal group that a repeated ``HOST:PORT[,TAG]`` option sets, by tag."""
    addresses = defaultdict(list)
    for text in texts or ():
        address, tag = _split_tag(text, option)
        addresses[tag].append(address)
    keys = list_keys(PortalGroupConfig)
    origin = Origin(option_names={key: option})
    return {tag: read_keys(keys, {"tag": tag, key: each}, origin) for tag, each in addresses.items()}


def _split_tag(text: str, option: str) -> tuple[str, int]:
    address, comma, tag = text.partition(",")
    if comma and not (re.fullmatch("[0-9]{1,5}", tag) and 1 <= int(tag) <= 0xFFFF):
        raise UserError(
            f"{option} {text}: {tag!r} is not a portal group tag (1 to 65535)",
            fix="write HOST:PORT,TAG, such as 127.0.0.1:3261,2",
        )
    return address, int(tag) if comma else DEFAULT_GROUP_TAG
