"""Only the latest winner of an active/passive quorum disk changes the volumes of its group."""

import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import pytest

from pairvol.testing import ArrayPair, Device, ReservationType, ScsiStatus
from storage_model.pair.record import PairRefused
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairVerb
from storage_model.protocol.paced_reserve import PACED_RESERVE_6
from storage_model.protocol.pair_cdb import PairOut
from target.testing.site import Site
from tests.support.cdbs import RESERVE_6, read_cdb, write_cdb
from tests.support.config_sections import PairSpec
from tests.support.hostile_commands import OWN_KEY, WRITERS_KEY, list_attempts
from tests.support.quorum_cluster import DATA, QUORUM, cluster
from tests.support.quorum_sites import send

pytestmark = pytest.mark.slow

GOOD = ScsiStatus.GOOD
CONFLICT = ScsiStatus.RESERVATION_CONFLICT
BLOCK = b"x" * 512
CHANGES = {
    "WRITE(6)": ("0a 000000 01 00", BLOCK),
    "WRITE(10) of no blocks": ("2a 00 00000000 00 0000 00", b""),
    "WRITE(16)": ("8a 00 0000000000000000 00000001 00 00", BLOCK),
    "WRITE AND VERIFY": ("2e 00 00000000 00 0001 00", BLOCK),
    "WRITE SAME": ("41 00 00000000 00 0008 00", BLOCK),
    "COMPARE AND WRITE": ("89 00 0000000000000000 000000 01 00 00", bytes(512) + BLOCK),
    "ORWRITE": ("8b 00 0000000000000000 00000001 00 00", BLOCK),
    "WRITE ATOMIC": ("9c 00 0000000000000000 0000 0001 00 00", BLOCK),
    "UNMAP": ("42 00 00000000 00 0018 00", bytes.fromhex("0016 0010 00000000 0000000000000000 00000008 00000000")),
    "EXTENDED COPY": ("83 00 0000000000000000 00000000 00 00", b""),
    "FORMAT UNIT": ("04 00 000000 00", b""),
    "SANITIZE": ("48 02 0000000000 0000 00", b""),
    "STOP": ("1b 00 0000 00 00", b""),
    "MODE SELECT": ("15 10 0000 10 00", bytes(4) + bytes.fromhex("0a0a 0000 08") + bytes(7)),
}


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[ArrayPair]:
    with closing(ArrayPair(tmp_path, witness=True)) as sites:
        yield sites


class Node:
    """A host that reaches the quorum disk through the shim of its site, and the data at both arrays."""

    def __init__(self, pair: ArrayPair, site: Site, name: str, cleanup: ExitStack) -> None:
        self.name = f"iqn.2026-11.org.example:{name}"
        self._pair = pair
        self._site = site
        self._cleanup = cleanup
        self.log_in()

    def log_in(self) -> None:
        self.quorum = self._cleanup.enter_context(Device(self._site.shim_urls[0], self.name, retry_unit_attention=True))

    def path(self, site: Site, lun: int = DATA) -> Device:
        return site.device(lun, self.name, retry_unit_attention=True)

    def write(self, site: Site, lun: int = DATA) -> ScsiStatus:
        return write(self.path(site, lun))

    def win(self) -> None:
        self._pair.wait_until(lambda: self.quorum.send(RESERVE_6).is_good, what=f"the win of {self.name}")


@pytest.fixture
def node(pair: ArrayPair) -> Iterator[Callable[[Site, str], Node]]:
    with ExitStack() as cleanup:
        yield lambda site, name: Node(pair, site, name, cleanup)


def write(device: Device) -> ScsiStatus:
    return device.send(write_cdb(0, 1), write=BLOCK).status


def hand_over(old: Node, new: Node) -> None:
    old.win()
    old.quorum.release()
    new.win()


@pytest.mark.parametrize("site_name", ["a", "b"])
def test_former_owner_changes_nothing_through_either_array(pair, node, site_name, caplog) -> None:
    site = getattr(pair, site_name)
    old, new = node(pair.a, "old"), node(site, "new")
    assert write(pair.a.host(DATA)) is GOOD, "every host can write before the first win"
    hand_over(old, new)
    winner = new.path(site)
    winner.write(0, b"w" * 512)

    with caplog.at_level(logging.WARNING, "pairvol.scsi"):
        for loser in (old.path(pair.a), old.path(pair.b), pair.a.host(DATA)):
            statuses = {
                name: loser.send(bytes.fromhex(cdb), write=data).status for name, (cdb, data) in CHANGES.items()
            }
            assert statuses == dict.fromkeys(CHANGES, CONFLICT)
            assert loser.read(0) == b"w" * 512

    lines = [each.getMessage() for each in caplog.records if f"from {old.name}" in each.getMessage()]
    assert len(lines) == 2, "one line at each array"
    assert f"the host is fenced, because {new.name} has last won" in lines[0]
    assert lines[0].startswith("volume data: ") and "the quorum disk of group cluster;" in lines[0]
    assert write(site.device(DATA, retry_unit_attention=True)) is CONFLICT, "also a host that has never competed"


def attack(sender: Device, check: Callable[[str], None], writer_name: str, but: tuple[str, ...] = ()) -> None:
    """Send each command of the table, and call ``check`` with its name."""
    for row, commands in list_attempts(writer_name):
        for cdb, data in () if row.name in but else commands:
            sender.send(cdb, write=data)
        check(row.name)


def check_writer(writer: Device, name: str) -> None:
    assert writer.send(read_cdb(0), read=512).data == b"w" * 512, name
    assert writer.send(write_cdb(0), write=b"w" * 512).is_good, name


@pytest.mark.parametrize("site_name", ["a", "b"])
def test_no_command_of_a_fenced_host_disturbs_the_winner_or_the_next_win(pair, site_name) -> None:
    site = getattr(pair, site_name)
    disk, winner = pair.a.host(QUORUM, "winner"), pair.a.host(DATA, "winner")
    disk.reserve()
    name = pair.owner
    winner.write(0, b"w" * 512)
    disk.release()  # so that only the fence protects the quorum disk

    check = partial(check_writer, winner)
    attack(site.host(DATA, "loser"), check, name)
    attack(site.host(QUORUM, "loser"), check, name, but=("RESERVE_6", "RESERVE_10"))  # which would win

    assert winner.pr_read_keys() == [OWN_KEY]
    pair.wait_until_armed()
    disk.reserve()


@pytest.mark.parametrize("site_name", ["a", "b"])
def test_no_command_of_a_read_only_host_disturbs_the_writers_of_an_active_active_pair(active_active_pair, site_name):
    sites = active_active_pair
    writers = sites.a.host(), sites.b.host()
    writers[0].write(0, b"w" * 512)
    site = getattr(sites, site_name)
    reader = site.host(name="reader")
    site.pairvol("host", "set", "reader", "--read-only", "--force")
    reader.reconnect()

    def check(name: str) -> None:
        for writer in writers:
            check_writer(writer, name)

    attack(reader, check, sites.a.add_host())
    writers[0].reserve()
    reader.reset()
    assert write(writers[1]) is CONFLICT, "the reservation has survived the reset"


def test_reservation_of_a_host_that_has_become_read_only_blocks_nobody(active_active_pair) -> None:
    sites = active_active_pair
    with sites.a.host(name="reader") as reader:
        reader.pr_register(OWN_KEY)
        reader.pr_reserve(OWN_KEY, ReservationType.EXCLUSIVE_ACCESS)
    writers = sites.a.host(), sites.b.host()
    assert [write(each) for each in writers] == [CONFLICT] * 2

    sites.a.pairvol("host", "set", "reader", "--read-only", "--force")
    assert [write(each) for each in writers] == [GOOD] * 2


@pytest.mark.parametrize("site_name", ["a", "b"])
def test_former_owners_reserve_does_not_block_the_winner(pair, node, site_name) -> None:
    site = getattr(pair, site_name)
    old, new = node(pair.a, "old"), node(site, "new")
    old.win()
    old.path(pair.a).reserve()
    old.quorum.release()
    new.win()

    winner = new.path(site)
    assert write(winner) is GOOD
    winner.pr_register(WRITERS_KEY)  # which a SCSI-2 reservation at either array would refuse


def test_former_owners_persistent_reservation_stays_void_after_a_takeover_and_a_restart(pair, node) -> None:
    old, new = node(pair.a, "old"), node(pair.b, "new")
    old.win()
    holder = old.path(pair.a)
    holder.pr_register(OWN_KEY, aptpl=True)
    holder.pr_reserve(OWN_KEY, ReservationType.EXCLUSIVE_ACCESS)
    pair.wait_until_protected()

    pair.a.kill()
    new.win()
    assert new.write(pair.b) is GOOD
    pair.b.restart()
    pair.wait_until(lambda: new.write(pair.b) is GOOD, what="the winner's write")

    pair.a.restart()
    pair.wait_until_protected()
    winner = new.path(pair.b)
    winner.pr_register(WRITERS_KEY)
    winner.pr_reserve(WRITERS_KEY, ReservationType.EXCLUSIVE_ACCESS)
    assert old.path(pair.a).send(read_cdb(0), read=512).status is CONFLICT


@pytest.mark.parametrize("lun", [QUORUM, DATA])
def test_fenced_volume_can_be_written_without_iscsi_at_either_site(pair, node, lun) -> None:
    node(pair.b, "winner").win()
    for site in (pair.a, pair.b):
        data = site.name.encode() * (3 << 20)
        site.volume(lun).write(1, data)
        assert pair.a.volume(lun).read(1, 6144) == pair.b.volume(lun).read(1, 6144) == data


def test_copy_to_the_group_from_another_volume_is_refused(pair, node) -> None:
    old, new = node(pair.a, "old"), node(pair.a, "new")
    hand_over(old, new)
    pair.a.pairvol("volume", "add", "other", "1M", "--local")
    other, data = old.path(pair.a, 2), old.path(pair.a)
    other.write(0, BLOCK)

    parameters = copy_parameters(other, data)
    result = other.send(bytes.fromhex(f"83 00 0000000000000000 {len(parameters):08x} 00 00"), write=parameters)
    assert (result.sense, data.read(0)) == ("A/0D/01", bytes(512))


def copy_parameters(*devices: Device) -> bytes:
    """Return the parameter list that copies block 0 of the first device to the second."""
    targets = b""
    for device in devices:
        naa = next(each.value for each in device.vpd_device_identification() if each.designator_type == 3)
        targets += bytes.fromhex(f"e4 000000 01 03 00 {len(naa):02x}") + naa.ljust(20, b"\0") + (512).to_bytes(4)
    segment = bytes.fromhex("02 00 0018 0000 0001 0000 0001") + bytes(16)
    return bytes.fromhex(f"00 18 {len(targets):04x} 00000000 {len(segment):08x} 00000000") + targets + segment


def test_fence_stays_through_a_release_a_failover_and_restarts(pair, node) -> None:
    old, new = node(pair.b, "old"), node(pair.a, "new")
    hand_over(old, new)
    new.quorum.release()
    pair.wait_until_protected()
    assert [old.write(pair.a, lun) for lun in (QUORUM, DATA)] == [CONFLICT] * 2

    def check(site: Site) -> None:
        pair.wait_until(lambda: new.write(site) is GOOD, what="the winner's write")
        assert old.write(site) is CONFLICT

    new.win()
    pair.a.kill()
    check(pair.wait_for_failover())
    pair.b.restart()
    check(pair.b)
    pair.a.restart()
    pair.wait_until_protected()
    assert old.write(pair.a) is CONFLICT

    old.log_in()
    old.win()
    assert (old.write(pair.b), new.write(pair.b)) == (GOOD, CONFLICT)


def test_returning_array_learns_of_a_winner_that_has_released_the_disk(pair, node) -> None:
    old, new = node(pair.a, "old"), node(pair.b, "new")
    old.win()
    pair.wait_until_protected()
    pair.a.kill()
    new.win()
    new.quorum.release()

    pair.a.restart()
    pair.wait_until_protected()
    pair.b.kill()
    pair.wait_until(lambda: new.write(pair.a) is GOOD)
    assert old.write(pair.a) is CONFLICT


def test_volume_that_is_added_later_is_fenced(pair, node) -> None:
    old, new = node(pair.a, "old"), node(pair.a, "new")
    hand_over(old, new)
    pair.a.pairvol("volume", "add", "later", "1M", "--group", "cluster")
    pair.a.pairvol("volume", "add", "outside", "1M", "--active-passive")

    assert [host.write(pair.a, 2) for host in (old, new)] == [CONFLICT, GOOD]
    assert old.write(pair.a, 3) is GOOD


def test_win_waits_for_the_write_that_the_former_owner_has_in_flight(pair, node) -> None:
    old, new = node(pair.a, "old"), node(pair.a, "new")
    old.win()
    old.quorum.release()
    pair.wait_until_armed()
    stalled = old.path(pair.a)

    gate = pair.a.pairs[DATA].replica.host_gate
    pair.a.thread.call(gate.close_nowait)
    late = stalled.submit(write_cdb(0, 1), write=BLOCK)
    pair.wait_until(lambda: pair.a.thread.call(lambda: len(pair.a.array.units[DATA].tasks)))
    reserve = new.quorum.submit(RESERVE_6)
    pair.wait_until(lambda: pair.owner == new.name)
    with pytest.raises(TimeoutError):
        reserve.result(0.3)

    pair.a.thread.call(gate.open)
    assert reserve.result().is_good
    assert not pair.a.thread.call(lambda: len(pair.a.array.units[DATA].tasks))
    assert late.result().status in (ScsiStatus.TASK_ABORTED, CONFLICT)


def test_paced_renewal_does_not_win_the_disk_back_from_another_host(pair, node) -> None:
    old, new = node(pair.a, "old"), node(pair.b, "new")
    old.win()
    old.quorum.release()
    pair.wait_until_armed()
    assert old.quorum.send(PACED_RESERVE_6).is_good, "no other host has won"

    hand_over(old, new)
    new.quorum.release()
    pair.wait_until_armed()
    assert old.quorum.send(PACED_RESERVE_6).status is CONFLICT
    assert old.write(pair.b) is CONFLICT
    assert old.quorum.send(RESERVE_6).is_good


def test_claim_of_a_paced_renewal_that_outlives_its_session_does_not_win(pair, node) -> None:
    old, new = node(pair.a, "old"), node(pair.a, "new")
    control = pair.a.pairs[QUORUM]
    old.win()
    assert old.quorum.send(PACED_RESERVE_6).is_good
    late_claim = PairRequest(PairVerb.RESYNC, control.serial, claim=control.replica.owner.current)

    old.quorum.close()
    new.win()
    new.quorum.release()
    pair.wait_until_armed()
    with pytest.raises(PairRefused, match="has won it since"):
        pair.a.thread.run(control.request(late_claim))
    assert (old.write(pair.a), new.write(pair.a)) == (CONFLICT, GOOD)


def test_plan_of_a_move_out_of_the_group_shows_the_end_of_the_fence(pair, node) -> None:
    old, new = node(pair.a, "old"), node(pair.a, "new")

    def plan(name: str) -> str:
        return pair.a.pairvol("volume", "set", name, "--group", "other", "--dry-run").stdout

    assert "fence" not in plan("data")
    hand_over(old, new)
    new.quorum.release()
    for name in ("data", "quorum"):
        assert "LOSS: fenced hosts can write to data of group cluster again" in plan(name)

    pair.a.pairvol("volume", "set", "data", "--group", "other", "--accept", "data:cluster")
    assert old.write(pair.a) is GOOD
    pair.a.pairvol("volume", "set", "data", "--group", "cluster")
    assert (old.write(pair.a), old.write(pair.b), new.write(pair.a)) == (CONFLICT, CONFLICT, GOOD)


@pytest.mark.parametrize("site_name", ["a", "b"])
def test_confirmed_command_lifts_the_fence_of_a_stopped_cluster_until_the_next_win(pair, node, site_name) -> None:
    site = getattr(pair, site_name)
    old, new = node(pair.a, "old"), node(pair.a, "new")
    hand_over(old, new)
    unfence = "pair", "unfence", "cluster", "--accept", "data:cluster"
    assert f"{new.name} still owns the quorum disk" in site.pairvol(*unfence, check=False).stderr

    new.quorum.close()  # a retired cluster sends no RELEASE
    pair.wait_until_armed()
    assert f"Only {new.name} can write to group cluster" in site.pairvol("status", check=False).stdout
    assert "--accept data:cluster" in site.pairvol(*unfence[:3], check=False).stderr
    assert old.write(pair.a) is CONFLICT

    site.pairvol(*unfence)
    assert "can write" not in site.pairvol("status", check=False).stdout
    pair.wait_until_protected()
    pair.a.kill()
    pair.wait_until(lambda: old.write(pair.b) is GOOD)

    third = node(pair.b, "third")
    third.win()
    assert old.write(pair.b) is CONFLICT
    third.quorum.release()
    pair.b.pairvol(*unfence)
    assert old.write(pair.b) is GOOD, "an array that has taken over lifts the fence alone"


def test_advice_lifts_the_fence_of_a_primary_that_has_lost_its_peer_without_failover(tmp_path: Path) -> None:
    with closing(ArrayPair(tmp_path, fence="never")) as pair:
        loser = pair.a.host(DATA, "loser")
        with pair.a.host() as winner:
            winner.reserve()
            winner.release()
        pair.b.kill()

        def unfence() -> str:
            return pair.a.pairvol("pair", "unfence", "cluster", "--force", check=False).stderr

        pair.a.pairvol(*unfence().partition("first run pairvol ")[2].split(), "--force")
        assert write(loser) is CONFLICT
        pair.wait_until(lambda: not unfence())
        assert write(loser) is GOOD


async def test_hand_written_group_is_fenced_but_a_pair_outside_it_is_not(tmp_path: Path) -> None:
    async with cluster(tmp_path, PairSpec("data0", group="g"), PairSpec("data1"), group="g") as sites:
        assert (await sites.host_b.execute(QUORUM, RESERVE_6)).status == GOOD
        statuses = [await send(sites.host_a, write_cdb(0, 1), BLOCK, lun) for lun in (DATA, DATA + 1)]
        assert statuses == [CONFLICT, GOOD]
        assert await send(sites.host_b, write_cdb(0, 1), BLOCK, DATA) == GOOD
        assert (await sites.arrays.a.status(QUORUM)).has_write_fence


async def test_group_with_two_quorum_disks_is_fenced_until_they_have_different_winners(tmp_path: Path) -> None:
    pairs = PairSpec("data0", group="g"), PairSpec("quorum1", quorum=True, group="g")
    async with cluster(tmp_path, *pairs, group="g") as sites:
        assert (await sites.host_b.execute(QUORUM, RESERVE_6)).status == GOOD
        assert [await send(sites.host_a, write_cdb(0, 1), BLOCK, lun) for lun in (QUORUM, DATA)] == [CONFLICT] * 2
        assert not (await sites.arrays.a.status(QUORUM)).has_write_fence

        second_disk = DATA + 1
        await sites.arrays.a.control(second_disk, PairOut.SPLIT)
        assert await send(sites.host_a, RESERVE_6, b"", second_disk) == GOOD
        assert [await send(sites.host_a, write_cdb(0, 1), BLOCK, lun) for lun in (QUORUM, DATA)] == [CONFLICT, GOOD]
