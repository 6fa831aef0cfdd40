"""Who may log in, from where, with which secret, and what it sees then.

The first rule whose initiator pattern AND address both match decides; without a match there is no access, and without
any rule everybody has it.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network

from storage_model.nexus import normalise_name
from storage_model.options.address import peer_address
from target.iscsi.chap import Challenges, ChapAccount, RandomBytes
from target.scsi.unit.lun_mask import LunMask

Network = IPv4Network | IPv6Network


@dataclass(frozen=True, slots=True)
class AccessRule:
    """``initiator`` is an iSCSI name or a shell pattern; ``addresses`` empty: any; ``mask`` None: every LUN."""

    initiator: str = "*"
    addresses: tuple[Network, ...] = ()
    mask: LunMask | None = None
    chap: ChapAccount | None = None
    mutual: ChapAccount | None = None

    def matches(self, name: str, address: IPv4Address | IPv6Address | None) -> bool:
        if self.addresses and not any(address is not None and address in network for network in self.addresses):
            return False
        return fnmatchcase(normalise_name(name), normalise_name(self.initiator))

    def revokes_access(self, old: "AccessRule", luns: Collection[int]) -> bool:
        """Whether who was let in by the ``old`` rule loses something: one of ``luns``, writing, or its account.

        A new secret counts from the next login on, as on other targets: it can be changed while hosts work.
        """
        if self.chap is not None and (old.chap is None or self.chap.user != old.chap.user):
            return True
        return (self.mask or LunMask()).revokes_access(old.mask or LunMask(), luns)


ALLOW_ALL = AccessRule()


class AccessControl:
    """The rules of a target, which may be replaced while it serves, and its CHAP challenges.

    Of the rule ``discovery`` only the accounts count: how who may log in proves itself for a discovery session.
    ``random_bytes`` is the OS's random source; needed where a rule wants CHAP.
    """

    def __init__(self, rules: Sequence[AccessRule] = (), random_bytes: RandomBytes | None = None) -> None:
        self.rules = tuple(rules)
        self.discovery = ALLOW_ALL
        self.challenges = Challenges(random_bytes or _no_random_source)

    def find_rule(self, name: str, host: str) -> AccessRule | None:
        """What holds for an initiator of that name at that address; None: it may not log in."""
        if not self.rules:
            return ALLOW_ALL
        address = peer_address(host)
        return next((rule for rule in self.rules if rule.matches(name, address)), None)


def _no_random_source(length: int) -> bytes:
    raise AssertionError("CHAP without a random source")
