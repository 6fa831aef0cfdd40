"""``volume unreserve``, and the reservations of a local volume in the restart of a fixture."""

import re

import pytest

from pairvol.testing import ReservationType, ScsiStatus

pytestmark = pytest.mark.sample("none")

SHARED = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY
CLEAR = "volume", "unreserve"


def reserve(disk, **options):
    disk.pr_register(0xA1, **options)
    disk.pr_reserve(0xA1, SHARED)


def can_write(disk):
    status = disk.send("WRITE(10)", write=bytes(512)).status
    assert status in (ScsiStatus.GOOD, ScsiStatus.RESERVATION_CONFLICT)
    return status is ScsiStatus.GOOD


def test_local_volume_is_cleared_only_with_a_confirmation_and_stays_so(active_active_pair):
    site = active_active_pair.a
    site.pairvol("volume", "add", "db", "1M", "--local", "--group", "shop")
    holder = site.device(lun=1, host="node1")
    fenced = site.device(lun=1, host="node2", retry_unit_attention=True)
    reserve(holder, aptpl=True)

    assert "the key 0xa1 of" in site.pairvol(*CLEAR, "db", "--dry-run").stdout
    assert "--accept host_disk:db" in site.pairvol(*CLEAR, "db", check=False).stderr
    assert "no volume or group dbb" in site.pairvol(*CLEAR, "dbb", check=False).stderr
    assert not can_write(fenced)

    site.pairvol(*CLEAR, "shop", "--accept", "host_disk:db")
    assert can_write(fenced)
    assert holder.send("TEST UNIT READY").sense == "reservations preempted"
    assert "db has no registrations" in site.pairvol(*CLEAR, "db").stdout

    site.restart()
    fenced.reconnect()
    assert fenced.pr_read_keys() == []


def test_replicated_volume_is_cleared_at_both_sites_from_either(active_active_pair):
    sites = active_active_pair.a, active_active_pair.b
    holder = sites[1].device(host="node1", retry_unit_attention=True)
    fenced = [site.device(host="node2", retry_unit_attention=True) for site in sites]
    for site in sites:
        reserve(holder)
        assert not any(map(can_write, fenced))
        site.pairvol(*CLEAR, "data", "--accept", "host_disk:data")
        assert all(map(can_write, fenced))
        assert holder.pr_read_keys() == []


def test_site_that_runs_alone_clears_for_its_peer_too(active_active_pair):
    pair = active_active_pair
    reserve(pair.b.device(host="node1"))
    pair.b.kill()
    pair.a.pairvol(*CLEAR, "data", "--accept", "host_disk:data")
    pair.b.restart()
    pair.wait_until_protected()
    assert can_write(pair.b.device(host="node2", retry_unit_attention=True))


@pytest.mark.parametrize("mode", ["--local", "--active-active"])
def test_keys_that_a_removal_has_dropped_do_not_return_with_the_file(active_active_pair, tmp_path, mode):
    site = active_active_pair.a
    file = tmp_path / "db.img"
    file.write_bytes(bytes(1 << 20))
    site.pairvol("volume", "add", "db", "--file", str(file), mode)
    with site.device(lun=1, host="node1", retry_unit_attention=True) as retired:
        reserve(retired)

    site.pairvol("volume", "remove", "db", "--force")
    added = site.pairvol("volume", "add", "db", "--file", str(file), "--local")
    lun = int(re.search(r"LUN +(\d+)", added.stdout)[1])
    assert can_write(site.device(lun=lun, host="node2", retry_unit_attention=True))


def test_disconnected_secondary_refuses(array_pair):
    reserve(array_pair.b.device(lun=1, host="node1", retry_unit_attention=True))
    array_pair.a.kill()
    refused = array_pair.b.pairvol(*CLEAR, "data", "--force", check=False)
    assert refused.returncode and "cannot clear the reservations of volume data" in refused.stderr


@pytest.mark.parametrize("aptpl", [False, True])
def test_restart_of_a_fixture_follows_aptpl(active_active_pair, aptpl):
    site = active_active_pair.a
    site.pairvol("volume", "add", "db", "1M", "--local")
    disk = site.device(lun=1, retry_unit_attention=True)
    reserve(disk, aptpl=aptpl)
    site.restart()
    disk.reconnect()
    assert disk.pr_read_keys() == ([0xA1] if aptpl else [])
