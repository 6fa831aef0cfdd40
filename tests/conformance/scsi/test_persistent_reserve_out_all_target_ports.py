"""ALL_TG_PT: the request acts as if it had been received on every target port (SPC-4 6.16.3, table 69)."""

import pytest

from tests.conformance.scsi.bench import NEXUS_A
from tests.conformance.scsi.persistent_reserve import (
    CONFLICT,
    EA_RO,
    GOOD,
    KEY_A,
    KEY_B,
    REGISTER,
    REGISTER_AND_IGNORE,
    RELEASE,
    RESERVE,
    Reservations,
    write_status,
)
from tests.conformance.scsi.target_ports import PORT_2_A, PORT_2_B, with_two_ports

pytestmark = pytest.mark.sample("one case")


@pytest.fixture
def pr(bench):
    return Reservations(with_two_ports(bench))


@pytest.mark.parametrize("action", [REGISTER, REGISTER_AND_IGNORE])
async def test_all_tg_pt_registers_every_port(pr, action):
    assert await pr.out(action, NEXUS_A, KEY_A, every_port=True) is GOOD
    assert await pr.keys() == [KEY_A, KEY_A] and await pr.generation() == 1
    await pr.reserve(EA_RO)
    assert await write_status(pr.bench, PORT_2_A) is GOOD
    assert await write_status(pr.bench, PORT_2_B) is CONFLICT


async def test_other_port_stays_unregistered_without_all_tg_pt(pr):
    await pr.register(NEXUS_A)
    await pr.reserve(EA_RO)
    assert await write_status(pr.bench, PORT_2_A) is CONFLICT


async def test_all_tg_pt_unregisters_every_port(pr):
    await pr.out(REGISTER, NEXUS_A, KEY_A, every_port=True)
    assert await pr.out(REGISTER, PORT_2_A, 0, every_port=True) is GOOD
    assert await pr.keys() == []


async def test_unregistering_without_all_tg_pt_keeps_the_other_port(pr):
    await pr.out(REGISTER, NEXUS_A, KEY_A, every_port=True)
    assert await pr.out(REGISTER, PORT_2_A, 0) is GOOD
    assert list(pr.bench.lu.reservation.persistent.registrations) == [NEXUS_A]


async def test_different_key_on_one_port_conflicts_unless_ignored(pr):
    """The registration applies to all ports or to none."""
    await pr.out(REGISTER, PORT_2_A, KEY_B)
    assert await pr.out(REGISTER, NEXUS_A, KEY_A, every_port=True) is CONFLICT
    assert await pr.keys() == [KEY_B]
    assert await pr.out(REGISTER_AND_IGNORE, NEXUS_A, KEY_A, every_port=True) is GOOD
    assert await pr.keys() == [KEY_A, KEY_A]


@pytest.mark.parametrize("action", [RESERVE, RELEASE])
async def test_reserve_and_release_ignore_all_tg_pt(pr, action):
    await pr.register(NEXUS_A)
    assert await pr.out(action, NEXUS_A, kind=EA_RO, every_port=True) is GOOD
