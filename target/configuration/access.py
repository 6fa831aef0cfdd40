"""Parsing of access rules: ``[[access]]``, ``[discovery]``, ``--access`` and ``--discovery``.

A rule holds only the location of each CHAP secret; ``credentials.py`` reads the secrets.
"""

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import Any

from storage_model.errors import UserError, did_you_mean
from storage_model.options.secret import SecretSource, is_env_var_name
from storage_model.standards.iscsi_chap import MAX_NAME_BYTES
from target.configuration.table import ConfigTable

MAX_RULES = 1024
MAX_PATTERN_LENGTH = 223  # the maximum length of an iSCSI name (RFC 7143 §4.2.7.1)

_REPEATABLE_KEYS = ("address", "lun", "volume")
_ACCOUNT_KEYS = tuple(
    f"{account}-{key}" for account in ("chap", "mutual") for key in ("user", "secret-file", "secret-env")
)
_READ_ONLY, _ADMIN = _FLAGS = "read-only", "admin"

Network = IPv4Network | IPv6Network


@dataclass(frozen=True, slots=True)
class AccountConfig:
    """A CHAP user name and the location of its secret."""

    user: str
    secret: SecretSource


@dataclass(frozen=True, slots=True)
class AccessConfig:
    """One access rule: the initiators that it matches, the LUNs that they see, and their CHAP accounts.

    Empty ``addresses`` match any source address. If ``luns`` and ``volumes`` are both None, all LUNs are visible.
    """

    initiator: str = "*"
    addresses: tuple[Network, ...] = ()
    luns: tuple[int, ...] | None = None
    read_only: bool = False
    chap: AccountConfig | None = None
    mutual: AccountConfig | None = None
    where: str = field(default="", compare=False)
    near: bool | None = None
    """True if the matching hosts are at this array's site, False if at the peer's, None if unknown.

    For a stretched pair, ALUA reports the array at the host's own site as active/optimized.
    """
    volumes: tuple[str, ...] | None = None
    """The names of the visible volumes, as an alternative to ``luns``. A name without a volume grants nothing."""
    admin: bool = False
    """Whether the matching initiators may control pairs and manage the array."""


NO_AUTH = AccessConfig()
"""The default rule for discovery sessions, which requires no authentication."""


def parse_access(source: str, entries: Sequence[Any]) -> tuple[AccessConfig, ...]:
    """Parse the ``[[access]]`` tables of the file ``source``. Raises UserError.

    Paths of secret files are relative to the directory of ``source``.
    """
    if len(entries) > MAX_RULES:
        raise UserError(f"{source}: {len(entries)} access rules, at most {MAX_RULES} are possible")
    return tuple(_parse_rule(source, number, entry) for number, entry in enumerate(entries))


def _parse_rule(source: str, number: int, entry: Any) -> AccessConfig:
    table = ConfigTable(source, f"access[{number}]", entry)
    initiator = _check_pattern(table.take("initiator", str, "*"), table.key_location("initiator"))
    addresses = table.take("addresses", list)
    if addresses == []:
        raise UserError(f"{table.key_location('addresses')} = [] must name at least one network")
    luns = table.take("luns", list)
    volumes = table.take("volumes", list)
    if luns is not None and volumes is not None:
        raise UserError(f"{table.key_location('volumes')} cannot be combined with luns", fix="remove one of them")
    read_only = table.take("read_only", bool, False)
    admin = table.take("admin", bool, False)
    near = table.take("near", bool)
    chap, mutual = _parse_table_accounts(table)
    table.reject_unknown_keys()
    return AccessConfig(
        initiator,
        tuple(parse_network(text, table.key_location("addresses")) for text in addresses or ()),
        None if luns is None else tuple(sorted({_parse_lun(lun, table.key_location("luns")) for lun in luns})),
        read_only,
        chap,
        mutual,
        f"{source}: access[{number}]",
        near,
        None if volumes is None else _parse_volume_names(volumes, table.key_location("volumes")),
        admin,
    )


def parse_discovery(source: str, values: Any) -> AccessConfig:
    """Parse ``[discovery]``, the CHAP accounts for discovery sessions. An empty table disables authentication."""
    table = ConfigTable(source, "discovery", values)
    chap, mutual = _parse_table_accounts(table)
    table.reject_unknown_keys()
    return AccessConfig(chap=chap, mutual=mutual, where=f"{source}: discovery")


def _parse_table_accounts(table: ConfigTable) -> tuple[AccountConfig | None, AccountConfig | None]:
    """Return the initiator's CHAP account and the target's mutual CHAP account, each None if not configured."""
    accounts: dict[str, AccountConfig | None] = {}
    for name in ("chap", "mutual"):
        user, file, variable = (table.take(f"{name}_{key}", str) for key in ("user", "secret_file", "secret_env"))
        path = file and table.resolve_path(file)
        accounts[name] = _parse_account(user, path, variable, table.key_location(f"{name}_"), "_")
    return _check_chap_account(accounts, table.key_location("mutual_user"), "chap_user"), accounts["mutual"]


def parse_access_option(text: str, number: int = 0) -> AccessConfig:
    """Parse ``--access initiator=PATTERN,address=NETWORK,lun=N,read-only,chap-user=NAME,chap-secret-file=PATH,…``.

    ``number`` is the zero-based position among the ``--access`` options. ``address``, ``lun`` and ``volume`` may
    repeat. Raises UserError. The message does not echo the whole option or an account's values, because they may
    contain a secret.
    """
    where = f"--access (number {number + 1})"
    single, repeated = _split_option(text, where, ("initiator", *_ACCOUNT_KEYS), _REPEATABLE_KEYS, _FLAGS)
    if repeated["lun"] and repeated["volume"]:
        raise UserError(f"{where}: volume cannot be combined with lun", fix="remove one of them")
    chap, mutual = _parse_option_accounts(single, where)
    return AccessConfig(
        _check_pattern(single.get("initiator", "*"), f"{where}: initiator"),
        tuple(parse_network(text, f"{where}: address") for text in repeated["address"]),
        tuple(sorted({_parse_lun(lun, f"{where}: lun") for lun in repeated["lun"]})) if repeated["lun"] else None,
        _READ_ONLY in single,
        chap,
        mutual,
        where,
        volumes=_parse_volume_names(repeated["volume"], f"{where}: volume") or None,
        admin=_ADMIN in single,
    )


def parse_discovery_option(text: str) -> AccessConfig:
    """Parse ``--discovery chap-user=NAME,chap-secret-file=PATH,mutual-user=NAME,…``. Raises UserError."""
    where = "--discovery"
    single, _ = _split_option(text, where, _ACCOUNT_KEYS)
    chap, mutual = _parse_option_accounts(single, where)
    return AccessConfig(chap=chap, mutual=mutual, where=where)


def _split_option(
    text: str, where: str, once: Sequence[str], repeatable: Sequence[str] = (), flags: Sequence[str] = ()
) -> tuple[dict[str, str], dict[str, list[str]]]:
    """Split a comma-separated option into its single values (a flag has the value "") and its repeatable values.

    ``once``, ``repeatable`` and ``flags`` list the allowed keys of each kind. ``where`` names the option in errors.
    """
    repeated: dict[str, list[str]] = {key: [] for key in repeatable}
    single: dict[str, str] = {}
    for item in text.split(","):
        key, _, value = item.partition("=")
        if key not in (*repeatable, *once, *flags):
            known = ", ".join((*(f"{name}=…" for name in (*once, *repeatable)), *flags))
            guess = did_you_mean(key, (*repeatable, *once, *flags))
            raise UserError(f"{where}: {key!r} is not one of {known}{guess}")
        if bool(value) == (key in flags):
            raise UserError(f"{where}: {key} {'takes no value' if value else f'needs a value ({key}=…)'}")
        if key in single:
            raise UserError(f"{where}: {key} is given twice")
        if key in repeated:
            repeated[key].append(value)
        else:
            single[key] = value
    return single, repeated


def _parse_option_accounts(
    settings: Mapping[str, str], where: str
) -> tuple[AccountConfig | None, AccountConfig | None]:
    """Return the CHAP account and the mutual CHAP account from the settings of a command-line option."""
    accounts = {
        name: _parse_account(
            settings.get(f"{name}-user"),
            settings.get(f"{name}-secret-file"),
            settings.get(f"{name}-secret-env"),
            f"{where}: {name}-",
            "-",
        )
        for name in ("chap", "mutual")
    }
    return _check_chap_account(accounts, f"{where}: mutual-user", "chap-user"), accounts["mutual"]


def check_luns(rules: Sequence[AccessConfig], luns: Collection[int]) -> None:
    """Raise UserError if a rule names a LUN that is not in ``luns``, because that is probably a typing error."""
    for rule in rules:
        for lun in rule.luns or ():
            if lun not in luns:
                raise UserError(f"{rule.where}: no volume has LUN {lun}", fix="add the volume or correct the rule")


def _check_pattern(text: str, where: str) -> str:
    if not 0 < len(text) <= MAX_PATTERN_LENGTH or not text.isprintable():
        raise UserError(f"{where} = {text!r} must be an iSCSI name or a shell pattern for names")
    return text


def parse_network(text: object, where: str) -> Network:
    """Parse an IP address or network. An IPv4-mapped IPv6 address (RFC 4291 §2.5.5.2) is converted to IPv4."""
    try:
        network = ip_network(str(text))
    except ValueError:
        raise UserError(f"{where}: {text!r} is not a network (such as 192.0.2.0/24 or 2001:db8::/32)") from None
    if isinstance(network, IPv6Network) and network.prefixlen >= 96:
        mapped = network.network_address.ipv4_mapped
        if mapped is None:
            return network
        return IPv4Network((int(mapped), network.prefixlen - 96))
    return network


def _parse_lun(value: object, where: str) -> int:
    if isinstance(value, bool) or not re.fullmatch("[0-9]{1,5}", str(value)) or int(str(value)) > 16383:
        raise UserError(f"{where}: {value!r} is not a LUN (0 to 16383)")
    return int(str(value))


def _parse_volume_names(names: Sequence[object], where: str) -> tuple[str, ...]:
    for name in names:
        if not isinstance(name, str):
            raise UserError(f"{where}: {name!r} is not a volume name; to select volumes by number, use luns")
    return tuple(sorted(set(map(str, names))))


def _parse_account(
    user: str | None, file: str | None, variable: str | None, where: str, separator: str
) -> AccountConfig | None:
    """Validate the settings of one CHAP account and return it, or None if no setting is given. Raises UserError.

    An account needs a ``user`` name and one source for its secret: a ``file`` or an environment ``variable``.
    The other two arguments only serve to name a setting in messages. ``where`` is the setting's location plus the start
    of its key, such as ``chap_``. ``separator`` joins the words of a key: "_" in a file, "-" on the command line.
    """
    secret_file, secret_env = f"secret{separator}file", f"secret{separator}env"
    if user is None:
        if file is not None or variable is not None:
            raise UserError(f"{where}user is missing; it is required when a secret is set")
        return None
    if not 0 < len(user.encode(errors="replace")) <= MAX_NAME_BYTES or not user.isprintable():
        raise UserError(f"{where}user must be 1 to {MAX_NAME_BYTES} bytes of printable text")
    if (file is None) == (variable is None):
        both = "" if file is None else ", not both"
        either = f"{where}{secret_file} or {where.rpartition(' ')[2]}{secret_env}"
        raise UserError(f"{either} must be set{both}")
    if file is not None:
        return AccountConfig(user, SecretSource(file=file, key_label=where + secret_file))
    if variable is None or not is_env_var_name(variable):
        raise UserError(f"{where}{secret_env} must be the name of an environment variable")
    return AccountConfig(user, SecretSource(variable=variable, key_label=where + secret_env))


def _check_chap_account(
    accounts: Mapping[str, AccountConfig | None], where: str, chap_user: str
) -> AccountConfig | None:
    if accounts["mutual"] is not None and accounts["chap"] is None:
        raise UserError(f"{where} requires {chap_user}, because mutual CHAP is an extension of one-way CHAP")
    return accounts["chap"]
