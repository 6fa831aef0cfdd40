"""The ``array_pair`` fixture, as the author of a cluster's test suite would use it: only through the public names."""

import subprocess
from collections.abc import Callable

import pytest

from pairvol.testing import ArrayPair, Device, ScsiStatus, UserError

pytestmark = pytest.mark.sample("none")

BLOCK = b"x" * 512
CONFLICT = ScsiStatus.RESERVATION_CONFLICT
type PairFactory = Callable[..., ArrayPair]


def test_race_has_one_winner(array_pair: ArrayPair) -> None:
    hosts = [array_pair.a.host(), array_pair.b.host(), array_pair.b.host(name="third")]
    assert array_pair.owner is None
    commands = [host.submit("RESERVE(6)") for host in hosts]
    statuses = [command.result().status for command in commands]
    assert sorted(statuses) == [ScsiStatus.GOOD, CONFLICT, CONFLICT]
    assert array_pair.owner == hosts[statuses.index(ScsiStatus.GOOD)].initiator_name


def test_released_disk_is_won_by_the_other_host(array_pair: ArrayPair) -> None:
    hosts = [array_pair.a.host(), array_pair.b.host()]
    for host in hosts * 3:
        assert host.send("RESERVE(6)").is_good
        assert array_pair.owner == host.initiator_name
        assert host.send("RELEASE(6)").is_good
        assert array_pair.owner is None
        array_pair.wait_until_armed()  # the resync that the win has started may still run


def test_loser_can_write_neither_the_quorum_disk_nor_the_data(array_pair: ArrayPair) -> None:
    winner = array_pair.b.host()
    loser = array_pair.a.host()
    assert winner.send("RESERVE(6)").is_good
    assert loser.send("RESERVE(6)").status == CONFLICT
    winner.write(0, BLOCK)
    array_pair.b.host(lun=1).write(0, BLOCK)
    assert not loser.send("WRITE(10)", write=bytes(512)).is_good
    assert not array_pair.a.host(lun=1).send("WRITE(10)", write=bytes(512)).is_good
    array_pair.wait_until_mirrored()
    assert array_pair.a.volume(0).read() == array_pair.a.volume(1).read() == BLOCK


@pytest.mark.slow
def test_challenger_wins_after_the_owner_dies(array_pair: ArrayPair) -> None:
    owner = array_pair.a.host()
    challenger = array_pair.b.host()
    assert owner.send("RESERVE(6)").is_good
    owner.write(0, BLOCK)
    owner.kill()
    challenger.reset()
    array_pair.wait_until(lambda: challenger.send("RESERVE(6)").is_good, timeout=10)
    assert array_pair.owner_site is array_pair.b
    assert challenger.read(0) == BLOCK


@pytest.mark.slow
def test_owner_that_renews_keeps_the_disk(array_pair: ArrayPair) -> None:
    owner = array_pair.a.host()
    challenger = array_pair.b.host()
    assert owner.send("RESERVE(6)").is_good
    challenger.reset()
    assert owner.send("RESERVE(6)").is_good
    with pytest.raises(TimeoutError):
        array_pair.wait_until_armed(timeout=6)
    assert challenger.send("RESERVE(6)").status == CONFLICT
    assert array_pair.owner == owner.initiator_name


def test_link_cut_gives_no_second_owner(array_pair: ArrayPair) -> None:
    owner = array_pair.a.host()
    challenger = array_pair.b.host()
    assert owner.send("RESERVE(6)").is_good
    array_pair.link.cut()
    assert challenger.send("RESERVE(6)").status == CONFLICT
    assert array_pair.owner == owner.initiator_name
    array_pair.link.restore()
    array_pair.wait_until_mirrored()
    assert owner.send("RESERVE(6)").is_good
    owner.write(0, BLOCK)


@pytest.mark.parametrize("witness", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.parametrize("lost", ["link", "standby"])
def test_owner_continues_without_the_other_site(array_pair_factory: PairFactory, witness: bool, lost: str) -> None:
    pair = array_pair_factory(witness=witness)
    owner = pair.b.host()
    assert owner.send("RESERVE(6)").is_good
    pair.wait_until_mirrored()

    if lost == "link":
        pair.link.cut()
    else:
        pair.a.kill()

    assert owner.send("RESERVE(6)").is_good
    assert pair.wait_for_failover() is pair.b
    pair.b.host(lun=1).write(0, BLOCK)
    with pytest.raises(TimeoutError):
        pair.wait_until_armed(timeout=0)


def test_standby_wins_with_a_witness_after_the_loss_of_the_owners_site(array_pair_factory: PairFactory) -> None:
    pair = array_pair_factory(witness=True)
    assert pair.a.host().send("RESERVE(6)").is_good
    pair.a.host(lun=1).write(0, BLOCK)

    pair.a.kill()
    pair.wait_until_armed()

    assert pair.b.host().send("RESERVE(6)").is_good
    assert pair.owner_site is pair.b
    assert pair.b.host(lun=1).read(0) == BLOCK


@pytest.mark.parametrize("witness", [False, True])
def test_fence_level_data_rejects_writes_without_the_link(array_pair_factory: PairFactory, witness: bool) -> None:
    pair = array_pair_factory(fence="data", witness=witness)
    pair.link.cut()
    assert pair.a.host(lun=1).send("WRITE(10)", write=BLOCK).sense == "2/04/0A"


def test_use_of_a_missing_witness_names_the_fix(array_pair: ArrayPair) -> None:
    with pytest.raises(UserError, match="witness=True"):
        array_pair.witness.stop()
    with pytest.raises(UserError, match="witness=True"):
        array_pair.wait_until_protected()


def test_takeover_after_a_site_loss_names_the_new_owner(array_pair: ArrayPair) -> None:
    assert array_pair.a.host().send("RESERVE(6)").is_good
    array_pair.a.host(lun=1).write(0, BLOCK)
    array_pair.wait_until_mirrored()
    array_pair.a.kill()
    survivor = array_pair.b.host()
    assert survivor.send("RESERVE(6)").status == CONFLICT
    array_pair.b.pairvol("pair", "takeover", "cluster", "--force", "--owner", survivor.initiator_name)
    assert survivor.send("RESERVE(6)").is_good
    assert array_pair.owner == survivor.initiator_name
    assert array_pair.b.host(lun=1).read(0) == BLOCK


def test_any_initiator_competes_at_the_urls_of_the_shims(array_pair: ArrayPair) -> None:
    url_a, url_b = array_pair.shim_urls
    with Device(url_b, "iqn.2026-11.org.example:mine") as mine:
        assert mine.send("RESERVE(6)").is_good
        with Device(url_a) as other:
            assert other.send("RESERVE(6)").status == CONFLICT
        assert array_pair.a.host().send("RESERVE(6)").status == CONFLICT
        assert array_pair.owner == mine.initiator_name


def test_reserve_that_bypasses_the_shim_conflicts_as_at_real_sites(array_pair: ArrayPair) -> None:
    assert [site.device().send("RESERVE(6)").status for site in (array_pair.a, array_pair.b)] == [CONFLICT, CONFLICT]
    assert array_pair.owner is None
    assert array_pair.b.host().send("RESERVE(6)").is_good


def test_qemu_writes_through_a_shim_without_options(array_pair: ArrayPair, require_tool: Callable[[str], str]) -> None:
    command = [require_tool("qemu-io"), "-f", "raw", "-c", "write -P 0x78 0 4k", array_pair.a.shim_urls[1]]
    subprocess.run(command, check=True, timeout=30)
    assert array_pair.b.volume(1).read() == BLOCK


def test_new_sites_are_healthy_and_accept_commands(array_pair: ArrayPair) -> None:
    assert not array_pair.a.requests and not array_pair.a.sessions
    assert "HEALTHY" in array_pair.b.pairvol("health").stdout
    array_pair.b.pairvol("volume", "add", "logs", "1M", "--active-passive")
    with Device(array_pair.b.urls[2]) as disk:
        disk.write(0, BLOCK)
    assert array_pair.a.volume(2).read() == BLOCK
    with pytest.raises(UserError, match="is at site a"):
        array_pair.b.host(name="node-a")


def test_takeover_takes_no_command_lock(array_pair: ArrayPair, monkeypatch: pytest.MonkeyPatch) -> None:
    """A command that is stuck on the lost site may hold it."""
    array_pair.wait_until_mirrored()
    array_pair.a.kill()
    survivor = array_pair.b.host()
    assert survivor.send("RESERVE(6)").status == CONFLICT
    monkeypatch.delattr("target.management.execution.jobs.Jobs.locked")
    array_pair.b.pairvol("pair", "takeover", "cluster", "--force", "--owner", survivor.initiator_name)
    assert array_pair.owner == survivor.initiator_name
