"""What a host that does not own the quorum disk can do to its owner, in both modes."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from pairvol.testing import ActiveActivePair, ArrayPair, Device, ScsiStatus
from target.testing.sites import TwoSites

pytestmark = pytest.mark.slow

RESERVE = "16 00 00 00 00 00"
RESET_OCCURRED = "6/29/03"


@pytest.fixture(scope="module", params=["active/passive", "active/active"])
def quorum(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[TwoSites, int]]:
    """Two sites with a witness, and the LUN of their quorum disk."""
    directory: Path = tmp_path_factory.mktemp("sites")
    if request.param == "active/passive":
        with closing(ArrayPair(directory, witness=True)) as pair:
            yield pair, 0
    else:
        with closing(ActiveActivePair(directory)) as sites:
            sites.a.pairvol("volume", "add", "quorum", "16M", "--quorum", "--active-active")
            yield sites, 1


@pytest.fixture
def owner(quorum: tuple[TwoSites, int]) -> Iterator[Device]:
    sites, lun = quorum
    with sites.a.host(lun) as device:
        sites.wait_until(lambda: device.send(RESERVE).is_good)
        sites.wait_until_protected()
        yield device
        assert device.send("17 00 00 00 00 00").is_good


def test_renewal_that_a_reset_aborts_gets_the_unit_attention(quorum: tuple[TwoSites, int], owner: Device) -> None:
    sites, lun = quorum
    challenger = sites.a.host(lun, name="third")
    sites.a.clear_commands()
    sites.link.delay(0.3)

    renewal = owner.submit(RESERVE, timeout=5)
    sites.wait_until(lambda: any(each.name == "RESERVE(6)" for each in sites.a.commands))
    challenger.reset()
    sites.link.delay(0)

    assert renewal.result().is_good  # the device has repeated it
    assert next(each for each in sites.a.commands if each.name == "RESERVE(6)").sense == RESET_OCCURRED
    assert challenger.send(RESERVE).status is ScsiStatus.RESERVATION_CONFLICT
