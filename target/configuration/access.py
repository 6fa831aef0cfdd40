"""The access rules: ``[[access]]`` and ``[discovery]``.

A hand-written rule holds only the location of each CHAP secret; ``credentials.py`` reads the secrets.
"""

import re
from collections.abc import Collection, Sequence
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import Annotated, NamedTuple

from storage_model.errors import UserError
from storage_model.options.secret import Secret, SecretSource
from storage_model.standards.iscsi_chap import MAX_NAME_BYTES
from target.configuration.schema import FILE_ONLY, NOT_A_KEY, Converted, OptionalPath, OptionalVariable, Table
from target.configuration.volumes import MAX_LUN

MAX_PATTERN_LENGTH = 223  # the maximum length of an iSCSI name (RFC 7143 §4.2.7.1)

type Network = IPv4Network | IPv6Network


def _check_pattern(text: str, where: str) -> str:
    if not 0 < len(text) <= MAX_PATTERN_LENGTH or not text.isprintable():
        raise UserError(f"{where} = {text!r} must be an iSCSI name or a shell pattern for names")
    return text


def parse_network(text: object, where: str) -> Network:
    """Parse an IP address or network. An IPv4-mapped IPv6 address (RFC 4291 §2.5.5.2) is converted to IPv4.

    Raises UserError.
    """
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


def _parse_networks(texts: list[object], where: str) -> tuple[Network, ...]:
    if not texts:
        raise UserError(f"{where} = [] must name at least one network")
    return tuple(parse_network(text, where) for text in texts)


def _parse_luns(values: list[object], where: str) -> tuple[int, ...]:
    for value in values:
        if not re.fullmatch("[0-9]{1,5}", str(value)) or int(str(value)) > MAX_LUN:
            raise UserError(
                f"{where}: {value!r} is not a LUN (0 to {MAX_LUN})", fix="pairvol volume list shows the LUNs"
            )
    return tuple(sorted({int(str(value)) for value in values}))


def _parse_volume_names(names: list[object], where: str) -> tuple[str, ...]:
    for name in names:
        if not isinstance(name, str):
            raise UserError(f"{where}: {name!r} is not a volume name", fix="to select volumes by number, use luns")
    return tuple(sorted(set(map(str, names))))


def check_chap_user(text: str, where: str) -> str:
    """Return ``text`` if it is a valid CHAP name; otherwise raise UserError."""
    if not 0 < len(text.encode(errors="replace")) <= MAX_NAME_BYTES or not text.isprintable():
        raise UserError(f"{where} must be 1 to {MAX_NAME_BYTES} bytes of printable text")
    return text


class AccountConfig(NamedTuple):
    """A CHAP user name and the location of its secret."""

    user: str
    secret: SecretSource


class ChapConfig(Table, frozen=True, kw_only=True):
    """The CHAP accounts of an access rule, or of discovery sessions."""

    chap_user: Annotated[str | None, Converted(check_chap_user)] = None
    """The initiator's CHAP name. Setting it makes CHAP mandatory."""
    chap_secret_file: OptionalPath = None
    """The file with the initiator's secret."""
    chap_secret_env: OptionalVariable = None
    """The environment variable with the initiator's secret."""
    mutual_user: Annotated[str | None, Converted(check_chap_user)] = None
    """The array's name for mutual CHAP. Requires `chap_user`."""
    mutual_secret_file: OptionalPath = None
    """The file with the array's secret."""
    mutual_secret_env: OptionalVariable = None
    """The environment variable with the array's secret."""
    chap_secret_value: Annotated[Secret | None, NOT_A_KEY] = None
    """The initiator's secret, if the rule comes from the catalog."""
    mutual_secret_value: Annotated[Secret | None, NOT_A_KEY] = None

    @property
    def chap(self) -> AccountConfig | None:
        """The initiator's account."""
        return self._find_account("chap", self.chap_user)

    @property
    def mutual(self) -> AccountConfig | None:
        """The array's account."""
        return self._find_account("mutual", self.mutual_user)

    def _find_account(self, name: str, user: str | None) -> AccountConfig | None:
        secret = self.find_secret(f"{name}_secret")
        return None if user is None or secret is None else AccountConfig(user, secret)

    def check(self) -> None:
        """Raise UserError unless each account has a user and exactly one source for its secret."""
        label = self.origin.label
        for name, user in (("chap", self.chap_user), ("mutual", self.mutual_user)):
            secret = self.find_secret(f"{name}_secret")
            either = f"{label(f'{name}_secret_file')} or {self.origin.path(f'{name}_secret_env')}"
            if user is None and secret is not None:
                raise UserError(f"{label(f'{name}_user')} is missing", fix="it is required when a secret is set")
            if user is not None and secret is None:
                raise UserError(f"{either} must be set")
            if secret is not None and secret.file is not None and secret.variable is not None:
                raise UserError(f"{either} must be set, not both")

        if self.mutual_user is not None and self.chap_user is None:
            raise UserError(
                f"{label('mutual_user')} requires {self.origin.spell('chap_user')}, because mutual CHAP is an extension"
                " of one-way CHAP",
                fix="add that and its secret",
            )


NO_AUTH = ChapConfig()
"""The default for discovery sessions, which requires no authentication."""


class AccessConfig(ChapConfig, frozen=True, kw_only=True):
    """One access rule: the initiators that it matches, the LUNs that they see, and their CHAP accounts."""

    initiator: Annotated[str, Converted(_check_pattern)] = "*"
    """An initiator name or a shell pattern, case-insensitive."""
    addresses: Annotated[tuple[Network, ...], Converted(_parse_networks, lambda each: list(map(str, each)), list)] = ()
    """Source addresses or networks, such as `"192.0.2.0/24"`. Default: any address."""
    luns: Annotated[tuple[int, ...] | None, Converted(_parse_luns, list, list)] = None
    """The LUNs that the initiator sees. Default: all LUNs."""
    volumes: Annotated[tuple[str, ...] | None, Converted(_parse_volume_names, list, list)] = None
    """The names of the volumes that the initiator sees; an alternative to `luns`. A name is ignored while no volume has
    it. Default: all volumes."""
    read_only: bool = False
    """Whether to reject writes."""
    admin: bool = False
    """Whether the initiator is an [administrator](security.md#administrators), which may control pairs and manage the
    array."""
    near: Annotated[bool | None, FILE_ONLY] = None
    """Whether these hosts are at this array's site. If so, ALUA makes them prefer this site's paths to active/active
    volumes."""
    shim: Annotated[bool | None, FILE_ONLY] = None
    """Which [shim](security.md#shims) the host must use to reserve an active/passive quorum disk. See
    [the values of `shim`](#values-of-shim)."""
    is_shared: Annotated[bool, NOT_A_KEY] = False
    """True if the rule comes from the catalog, so that the peer has it too."""

    def check(self) -> None:
        if self.luns is not None and self.volumes is not None:
            raise UserError(
                f"{self.origin.label('volumes')} cannot be combined with {self.origin.spell('luns')}",
                fix="remove one of them",
            )
        if self.shim and not set(self.initiator).isdisjoint("*?["):
            raise UserError(
                f"{self.origin.label('shim')} cannot be combined with the pattern {self.initiator!r}",
                fix="add each host with pairvol host add",
            )
        super().check()


def check_luns(rules: Sequence[AccessConfig], luns: Collection[int]) -> None:
    """Raise UserError if a rule names a LUN that is not in ``luns``, because that is probably a typing error."""
    for rule in rules:
        for lun in rule.luns or ():
            if lun not in luns:
                raise UserError(f"{rule.origin}: no volume has LUN {lun}", fix="add the volume or correct the rule")
