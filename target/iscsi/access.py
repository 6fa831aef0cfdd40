"""Access control: the permitted initiators and source addresses, with their CHAP accounts and LUN masks.

The first rule that matches both the initiator name and its address applies. If no rule matches, login is denied. If
there are no rules at all, the array's *owners* on this machine have access, and others only to the open LUNs.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network

from storage_model.nexus import normalise_name
from storage_model.options.address import peer_address
from target.iscsi.chap import Challenges, ChapAccount, RandomBytes
from target.scsi.unit.lun_mask import LunMask, Role

type Network = IPv4Network | IPv6Network

NOBODY = "iqn.2026-11.org.pairvol:nobody"
"""The initiator of a rule that matches no name. It keeps an array closed that would otherwise have no rule."""


@dataclass(frozen=True, slots=True)
class AccessRule:
    """One access rule. ``initiator`` is an iSCSI name or a shell pattern.

    Empty ``addresses`` match any address, and a ``mask`` of None grants the access of an array without rules. ``chap``
    authenticates the initiator and ``mutual`` the target.
    """

    initiator: str = "*"
    addresses: tuple[Network, ...] = ()
    mask: LunMask | None = None
    chap: ChapAccount | None = None
    mutual: ChapAccount | None = None

    @property
    def shim(self) -> str:
        """The initiator name of the host's own shim, which logs in under this rule too, or ""."""
        return "" if self.mask is None else self.mask.shim

    @property
    def is_pattern(self) -> bool:
        return not _PATTERN_CHARACTERS.isdisjoint(self.initiator)

    def matches(self, name: str, address: IPv4Address | IPv6Address | None) -> bool:
        return self.matches_address(address) and self.matches_name(name)

    def matches_address(self, address: IPv4Address | IPv6Address | None) -> bool:
        return not self.addresses or any(address is not None and address in network for network in self.addresses)

    def matches_name(self, name: str) -> bool:
        if self.initiator == NOBODY:
            return False
        name = normalise_name(name)
        return fnmatchcase(name, normalise_name(self.initiator)) or (bool(name) and name == self.shim)

    def revokes_access(self, old: AccessRule, luns: Collection[int]) -> bool:
        """Return True if an initiator admitted under the rule ``old`` loses access under this rule.

        It does if all of its ``luns`` become hidden, if it becomes read-only, or if a new CHAP user name is required. A
        changed secret does not count: as on other targets, it applies from the next login, so it can be changed while
        hosts are active.
        """
        if self.chap is not None and (old.chap is None or self.chap.user != old.chap.user):
            return True
        return (self.mask or LunMask()).revokes_access(old.mask or LunMask(), luns)


ALLOW_ALL = AccessRule()
_PATTERN_CHARACTERS = frozenset("*?[")


def admits_everybody(rules: Sequence[AccessRule]) -> bool:
    """Return True if the only rule gives every initiator every LUN, without a secret."""
    return tuple(rules) in [(AccessRule(mask=LunMask(role=role)),) for role in Role]


class AccessControl:
    """A target's access rules, which may be replaced at run time, and its CHAP challenges.

    Only the CHAP accounts of the ``discovery`` rule are used; they authenticate discovery sessions. ``random_bytes`` is
    the OS random source, required if any rule uses CHAP. ``is_owner`` returns True for the ID of a local user who needs
    no rule.
    """

    def __init__(
        self,
        rules: Sequence[AccessRule] = (),
        random_bytes: RandomBytes | None = None,
        is_owner: Callable[[int | None], bool] = lambda user: False,
    ) -> None:
        self.rules = tuple(rules)
        self.is_owner = is_owner
        self.open_luns: frozenset[int] | None = None
        """The LUNs that others than the owners may use if there are no rules. None stands for all."""
        self.quorum_luns: frozenset[int] = frozenset()
        self.discovery = ALLOW_ALL
        self.challenges = Challenges(random_bytes or _no_random_source)

    def find_rule(self, name: str, host: str, *, is_owner: bool = True) -> AccessRule | None:
        """Return the first rule that matches the initiator's name and address, or None if it may not log in."""
        if self.rules:
            address = peer_address(host)
            return next((rule for rule in self.rules if rule.matches(name, address)), None)
        if is_owner or self.open_luns is None:
            return ALLOW_ALL
        return AccessRule(mask=LunMask(self.open_luns, can_see_exports=False)) if self.open_luns else None

    def is_read_only(self, name: str) -> bool:
        """Return True if the initiator ``name`` may log in, but from every address only to read."""
        masks = []
        for rule in self.rules:
            if rule.matches_name(name):
                masks.append(rule.mask)
                if not rule.addresses:
                    break  # no login reaches the later rules
        return bool(masks) and all(mask is not None and mask.read_only for mask in masks)

    def list_named_hosts(self) -> list[str]:
        """Return the initiators that a rule names without a pattern."""
        names = {normalise_name(rule.initiator) for rule in self.rules if rule.initiator != NOBODY}
        return sorted(filter(_PATTERN_CHARACTERS.isdisjoint, names))

    def list_hosts(self, lun: int, known: Collection[str]) -> list[str]:
        """Return the initiators that a rule for ``lun`` names, and those of ``known`` that its pattern matches."""
        hosts: set[str] = set()
        for rule in self.rules:
            if rule.mask is not None and rule.mask.luns is not None and lun not in rule.mask.luns:
                continue
            if _PATTERN_CHARACTERS.isdisjoint(rule.initiator):
                hosts.add(normalise_name(rule.initiator))
            else:
                hosts.update(filter(rule.matches_name, known))
        return sorted(hosts)


def _no_random_source(length: int) -> bytes:
    raise AssertionError("CHAP without a random source")
