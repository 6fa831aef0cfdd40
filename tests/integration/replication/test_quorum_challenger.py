"""What a host that does not own the quorum disk can do to its owner, in both modes."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from pairvol.testing import ActiveActivePair, ArrayPair, Device, ScsiStatus
from storage_model.standards.scsi_log import PageControl
from target.testing.sites import TwoSites

pytestmark = pytest.mark.slow

RESET_OCCURRED = "6/29/03"
CHANGES_OF_THE_UNIT: dict[str, dict[str, Any]] = {
    "START STOP UNIT": {"start": False},
    "PREVENT ALLOW MEDIUM REMOVAL": {"prevent": 1},
    "SEND DIAGNOSTIC": {"selftest": True},
    "WRITE BUFFER": {"mode": 2},
    "LOG SELECT": {"pcr": True, "pc": PageControl.CUMULATIVE},
    "FORMAT UNIT": {},
    "SANITIZE/BLOCK ERASE": {},
    "UNMAP": {},
}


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
        sites.wait_until(lambda: device.send("RESERVE(6)").is_good)
        sites.wait_until_protected()
        yield device
        assert device.send("RELEASE(6)").is_good


def test_renewal_that_a_reset_aborts_gets_the_unit_attention(quorum: tuple[TwoSites, int], owner: Device) -> None:
    sites, lun = quorum
    challenger = sites.a.host(lun, name="third")
    sites.a.clear_commands()
    sites.link.delay(0.3)

    renewal = owner.submit("RESERVE(6)", timeout=5)
    sites.wait_until(lambda: any(each.name == "RESERVE(6)" for each in sites.a.commands))
    challenger.reset()
    sites.link.delay(0)

    assert renewal.result().is_good  # the device has repeated it
    assert next(each for each in sites.a.commands if each.name == "RESERVE(6)").sense == RESET_OCCURRED
    assert challenger.send("RESERVE(6)").status is ScsiStatus.RESERVATION_CONFLICT


def change_mode_page(device: Device, select: str) -> ScsiStatus:
    """Set software write protection, with the MODE SELECT that is named ``select``."""
    header = bytes(4 if select == "MODE SELECT(6)" else 8)
    return device.send(select, write=header + bytes.fromhex("0a0a 0000 08") + bytes(7)).status


@pytest.mark.parametrize("site_name", ["a", "b"])
@pytest.mark.parametrize("has_reset", [False, True])
def test_only_the_owner_changes_the_unit(
    quorum: tuple[TwoSites, int], owner: Device, site_name: str, has_reset: bool
) -> None:
    sites, lun = quorum
    loser = getattr(sites, site_name).host(lun, name=f"loser-{site_name}")
    if has_reset:
        loser.reset()

    statuses = {name: loser.send(name, **fields).status for name, fields in CHANGES_OF_THE_UNIT.items()}
    statuses |= {name: change_mode_page(loser, name) for name in ("MODE SELECT(6)", "MODE SELECT(10)")}
    assert statuses == dict.fromkeys(statuses, ScsiStatus.RESERVATION_CONFLICT)
    assert loser.send("START STOP UNIT", start=True).is_good

    assert owner.send("RESERVE(6)").is_good
    owner.write(0, bytes(512))
    assert owner.send("START STOP UNIT", start=False).is_good
    assert owner.send("START STOP UNIT", start=True).is_good


@pytest.mark.parametrize("site_name", ["a", "b"])
def test_loser_cannot_make_the_owners_port_unavailable(
    quorum: tuple[TwoSites, int], owner: Device, site_name: str
) -> None:
    """The port groups are those of all LUNs, so the command need not address the quorum disk."""
    sites, lun = quorum
    site = getattr(sites, site_name)
    descriptors = bytes(4) + bytes((0x03, 0, 0, site.ports[0].number))
    reply = site.device(1 - lun).send("SET TARGET PORT GROUPS", write=descriptors)

    assert reply.sense == "5/20/02"
    assert owner.send("RESERVE(6)").is_good


def test_reserve_from_before_a_reset_is_no_defence(array_pair: ArrayPair) -> None:
    owner, challenger = array_pair.a.host(), array_pair.b.host()
    assert owner.send("RESERVE(6)").is_good

    # The array has granted the renewal, and the shim's claim follows the reset.
    with array_pair.a.hold(on="PAIR CONTROL IN") as held:
        renewal = owner.submit("RESERVE(6)")
        array_pair.wait_until(lambda: held.hits)
        challenger.reset()
    assert renewal.result().is_good

    array_pair.wait_until_armed(timeout=10)
    assert challenger.send("RESERVE(6)").is_good
