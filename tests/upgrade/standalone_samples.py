"""The samples of stored data that opens without an array's state directory, and the data that is in them.

``tests.upgrade.writers.standalone_samples`` lets the code of each release write them.
"""

from enum import StrEnum
from pathlib import Path

from storage_model.nexus import ITNexus
from storage_model.pair.dirty_bitmap import REGION_BYTES
from tests.upgrade.frozen import VERSIONS_DIRECTORY, run_tar
from tests.upgrade.history import COMMITS

UNNUMBERED_VAULT = "2026-12-29"
EMBEDDED_WITNESS = "2026-12-26"
UNRELEASED = "unreleased"
"""The directory, beside that of the releases, for the sample of a format that no release has yet."""


def _order(release: str) -> tuple[bool, list[int]]:
    """The releases without a number have the name of their date, and are older than all others."""
    return "." in release, [int(each) for each in release.replace("-", ".").split(".")]


class Sample(StrEnum):
    """A kind of sample, and the name of its file in the directory of a release."""

    VAULT = "vault.tar.gz"
    WITNESS = "witness.tar.gz"
    CEPH = "ceph.json"
    PROFILE = "profile.toml"

    def is_written_by(self, release: str) -> bool:
        first = {Sample.CEPH: "2026-12-25", Sample.WITNESS: EMBEDDED_WITNESS}.get(self, UNNUMBERED_VAULT)
        return release == UNRELEASED or _order(release) >= _order(first)

    def list_releases(self) -> list[str]:
        """Return the releases that must have this sample, oldest first. A release counts once its commit is known."""
        unreleased = [UNRELEASED] if self.locate(UNRELEASED).exists() else []
        return sorted(filter(self.is_written_by, COMMITS), key=_order) + unreleased

    def locate(self, release: str) -> Path:
        return (VERSIONS_DIRECTORY.parent if release == UNRELEASED else VERSIONS_DIRECTORY) / release / self.value

    def unpack(self, release: str, directory: Path) -> tuple[Path, str]:
        """Unpack a state directory below ``directory``. Return it, and the token that the release has printed."""
        run_tar(directory, "--extract", "--no-same-owner", "--file", self.locate(release))
        return directory / "state", (directory / "token").read_text()


def _fill(size_bytes: int, regions: dict[int, int]) -> bytes:
    data = bytearray(size_bytes)
    for region, byte in regions.items():
        data[region * REGION_BYTES : (region + 1) * REGION_BYTES] = bytes([byte]) * REGION_BYTES
    return bytes(data[:size_bytes])


_MIB = 1 << 20
POINTS = {
    # db ends within a region, and grows beyond the first leaf of its tree. Regions are changed, zeroed and added.
    "shop": (
        {"db": _fill(_MIB + 4096, {0: 1, 1: 2, 2: 3, 16: 4}), "log": _fill(_MIB, {3: 5})},
        {"db": _fill(9 * _MIB, {0: 1, 1: 6, 3: 7, 16: 8, 130: 9}), "log": _fill(_MIB, {3: 5})},
    ),
    "mail": ({"mail": _fill(_MIB, {0: 10, 1: 11})},),
}
"""The volumes of each recovery point of each backup in a vault's sample. The first point of shop is held."""
RETIRED = "mail"
"""The backup that the vault has promoted. In a vault with a format number, its second region is damaged."""
RETENTION = "400s,30d"

WITNESS_KEYS = {"/pairvol/sample/first": "berlin", "/pairvol/sample/second": "paris"}

HOLDER = ITNexus("iqn.2026-12.example:holder", bytes.fromhex("800000000001"))
REGISTRANT = ITNexus("iqn.2026-12.example:registrant", bytes.fromhex("800000000002"))
RESERVATION_KEYS = {HOLDER: 0xA1, REGISTRANT: 0xB2}
"""The registrations in a Ceph record. Its gateway was killed during a SANITIZE with ``PATTERN``."""
PATTERN = b"gone"
