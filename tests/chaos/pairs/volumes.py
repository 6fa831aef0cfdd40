"""The pairs under test: a quorum pair, and one data pair per fence level, replicating in both directions."""

from dataclasses import dataclass

BLOCK = 512
SITES = ("berlin", "paris")


@dataclass(frozen=True)
class PairedVolume:
    """Definition of a pair. ``p_site`` has the initial P-VOL. A low ``copy_rate`` exposes resyncs to more faults."""

    name: str
    lun: int
    fence: str
    size_bytes: int
    p_site: str
    quorum: bool = False
    copy_rate: str = "unlimited"


QUORUM = PairedVolume("quorum0", 0, "data", 1 << 20, "berlin", quorum=True)
DATA = (
    PairedVolume("data1", 1, "never", 2 << 20, "berlin", copy_rate="8MiB"),
    PairedVolume("data2", 2, "data", 2 << 20, "paris", copy_rate="16MiB"),
    PairedVolume("data3", 3, "status", 2 << 20, "berlin"),
)
VOLUMES = (QUORUM, *DATA)


def other(site: str) -> str:
    """Return the name of the other site."""
    return SITES[1 - SITES.index(site)]
