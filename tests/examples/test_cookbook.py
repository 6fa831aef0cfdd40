"""A cookbook of situations that an initiator must handle. target/docs/pytest.md describes the API.

The tests use the built-in initiator. To test your own, keep the lines that set up the array, and connect your initiator
to ``array.url`` instead of calling ``device()``. A comment names the public bug report that a test recreates.
"""

from dataclasses import replace
from pathlib import Path

import pytest

from pairvol.testing import (
    ActiveActivePair,
    ArrayFactory,
    ArrayPair,
    CommandTimeout,
    Device,
    IscsiArray,
    LoginRefused,
    LoginRequestPdu,
    LoginStatus,
    Pdu,
    Reply,
    ScsiCommandPdu,
    ScsiStatus,
    SessionError,
    SessionLost,
    TaskFunction,
    TaskFunctionResponse,
)

TEST_UNIT_READY = "00 00 00 00 00 00"
RESERVE = "16 00 00 00 00 00"
SYNCHRONIZE_CACHE = "35 00 00000000 00 0000 00"
BLOCK = b"x" * 512
ZEROS = bytes(512)


def read(disk: Device, lba: int = 0, blocks: int = 1) -> Reply:
    return disk.send(f"28 00 {lba:08x} 00 {blocks:04x} 00", read=512 * blocks)


def write(disk: Device, lba: int = 0, timeout: float | None = None) -> Reply:
    return disk.send(f"2a 00 {lba:08x} 00 0001 00", write=BLOCK, timeout=timeout)


# SCSI errors


def test_bad_block_is_reported_with_its_lba(iscsi_array: IscsiArray) -> None:
    iscsi_array.fail(on="read", lba=100)
    reply = read(iscsi_array.device(), 96, blocks=8)
    assert reply.sense == "3/11/00" and reply.sense.information == 100


def test_disk_becomes_ready(iscsi_array: IscsiArray) -> None:
    iscsi_array.fail(on="TEST UNIT READY", sense="2/04/01", times=3)
    disk = iscsi_array.device()
    assert [disk.send(TEST_UNIT_READY).sense for _ in range(4)] == ["2/04/01"] * 3 + [None]


def test_recovered_error_is_a_success(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    iscsi_array.fail(on="write", sense="1/17/01")
    assert write(disk).sense == "1/17/01"
    assert read(disk).data == BLOCK


def test_every_tenth_write_finds_the_queue_full(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    iscsi_array.fail(on="write", status="TASK SET FULL", every=10)
    statuses = [write(disk).status for _ in range(30)]
    assert statuses.count(ScsiStatus.TASK_SET_FULL) == 3


def test_short_read_has_a_residual(iscsi_array: IscsiArray) -> None:
    iscsi_array.fault("short=1024", on="read")
    reply = read(iscsi_array.device(), blocks=8)
    assert (reply.status, len(reply.data), reply.residual) == (ScsiStatus.GOOD, 1024, 3072)


def test_wrong_data_has_good_status(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    write(disk)
    iscsi_array.fault("corrupt", on="read")
    reply = read(disk)
    assert reply.is_good and reply.data != BLOCK


def test_unit_attentions_report_power_on_and_growth(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device(clear_unit_attention=False)
    iscsi_array.resize("128M")
    assert [disk.send(TEST_UNIT_READY).sense for _ in range(3)] == ["6/29/00", "6/2A/09", None]


# Other disks


def test_long_transfer_must_be_split(iscsi_array_factory: ArrayFactory) -> None:
    disk = iscsi_array_factory("64M,max-transfer=64K").device()
    assert read(disk, blocks=128).is_good
    assert read(disk, blocks=129).sense == "5/24/00"


def test_disk_lacks_a_command(iscsi_array_factory: ArrayFactory) -> None:
    disk = iscsi_array_factory("64M,emulate=scsi_debug").device()
    assert disk.send("5e 00 0000000000 0008 00", read=8).sense == "5/20/00"  # PERSISTENT RESERVE IN


def test_page_from_a_bug_report(iscsi_array_factory: ArrayFactory, tmp_path: Path) -> None:
    (tmp_path / "limits.hex").write_text("00 b0 00 0c 01 01 00 01  00 00 40 00 00 00 40 00")  # LIO's short page
    (tmp_path / "disk.toml").write_text('vpd_file = "limits.hex"')
    disk = iscsi_array_factory(f"64M,emulate={tmp_path}/disk.toml").device()
    assert len(disk.send("12 01 b0 0040 00", read=64).data) == 16


# Timeouts and lost connections


def test_write_with_a_lost_reply_is_aborted_but_stored(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    iscsi_array.fault("lose-reply", on="write")
    with pytest.raises(CommandTimeout):
        write(disk, timeout=1)
    assert read(disk).data == BLOCK
    assert [request.name for request in iscsi_array.requests] == ["LOGIN", "WRITE(10)", "ABORT TASK", "READ(10)"]


def test_failed_lu_reset_needs_a_target_reset(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    iscsi_array.fail(on="LOGICAL UNIT RESET")
    assert disk.task_management(TaskFunction.LOGICAL_UNIT_RESET) == TaskFunctionResponse.REJECTED
    assert disk.task_management(TaskFunction.TARGET_WARM_RESET) == TaskFunctionResponse.COMPLETE


def test_connection_is_reset_at_the_third_write(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    iscsi_array.fault("disconnect", on="write", after=2, times=1)
    assert write(disk, 0).is_good and write(disk, 1).is_good
    with pytest.raises(SessionLost):
        write(disk, 2)
    disk.reconnect()
    assert read(disk, 0, blocks=3).data == BLOCK + BLOCK + ZEROS


def test_data_with_a_bad_digest_is_not_used(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device(digests=True)
    iscsi_array.fault("bad-digest=data", on="read")
    with pytest.raises(SessionError, match="digest"):
        read(disk)


def test_only_flushed_writes_survive_a_power_cut(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    write(disk, 0)
    disk.send(SYNCHRONIZE_CACHE)
    assert iscsi_array.commands[-1].name == "SYNCHRONIZE CACHE(10)"
    write(disk, 1)
    iscsi_array.power_cut()
    iscsi_array.restart()
    assert read(iscsi_array.device(), 0, blocks=2).data == BLOCK + ZEROS


# Logins and pings


def test_login_with_chap_is_redirected(iscsi_array_factory: ArrayFactory) -> None:
    # open-iscsi #117: a redirection after CHAP was logged as an authentication failure.
    array = iscsi_array_factory(ports=2, chap=("user", "secret123456"))
    array.port(1).redirect(array.port(2))
    array.device()
    logins = [(login.port, login.status) for login in array.requests]
    assert logins == [(1, LoginStatus.TARGET_MOVED_TEMPORARILY), (2, LoginStatus.SUCCESS)]


def test_slow_login_needs_a_longer_timeout(iscsi_array: IscsiArray) -> None:
    # open-iscsi #248: a login at boot time gave up on a slow target.
    iscsi_array.delay(0.5, on="login")
    with pytest.raises(SessionLost, match="timed out"):
        iscsi_array.device(timeout=0.1)
    assert read(iscsi_array.device(timeout=10)).is_good


def test_target_closes_the_connection_after_a_missed_ping(iscsi_array: IscsiArray) -> None:
    # libiscsi #185: the maintainer could reproduce this only with a modified target.
    disk = iscsi_array.device()
    iscsi_array.fault("ignore", on="nop-reply")
    assert not iscsi_array.ping(timeout=1)
    disk.reconnect()
    disk.close()
    assert [request.name for request in iscsi_array.requests] == ["LOGIN", "NOP REPLY", "LOGIN", "LOGOUT"]


def test_login_is_refused_until_the_target_has_resources(iscsi_array: IscsiArray) -> None:
    iscsi_array.fail(on="login", status="OUT OF RESOURCES", times=1)
    with pytest.raises(LoginRefused, match="out of resources"):
        iscsi_array.device()
    iscsi_array.device()


def test_write_is_split_into_small_bursts(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory(login={"MaxBurstLength": 4096, "ImmediateData": False, "InitialR2T": True})
    disk, data = array.device(), bytes(range(256)) * 256
    disk.send("2a 00 00000000 00 0080 00", write=data)
    assert read(disk, blocks=128).data == data


def test_target_has_an_alias_and_a_longer_chap_challenge(iscsi_array_factory: ArrayFactory) -> None:
    login = {"TargetAlias": "Test array", "ChapChallengeLength": 32}
    array = iscsi_array_factory(chap=("user", "secret123456"), login=login)
    assert read(array.device()).is_good


# Multipath and clusters


def test_path_is_ready_but_fails_all_io(iscsi_array_factory: ArrayFactory) -> None:
    # multipath-tools #54: the path passes its check, so multipathd reinstates it again and again.
    array = iscsi_array_factory(ports=2)
    broken, working = array.device(port=1), array.device(port=2)
    array.fail(on="read+write", sense="4/44/00", port=1)
    assert broken.send(TEST_UNIT_READY).is_good
    assert not write(broken).is_good and write(working).is_good


def test_path_is_in_an_alua_transition(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory(ports=2)
    disk = array.device(port=2)
    array.port(2).alua = "transitioning"
    assert [read(disk).sense for _ in range(2)] == ["6/2A/06", "2/04/0A"]
    array.port(2).alua = "active/optimized"
    assert [read(disk).sense for _ in range(2)] == ["6/2A/06", None]


def test_each_lun_has_its_own_active_port(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory(["8M", "8M"], ports=2)
    array.port(2).set_alua("standby", lun=0)
    array.port(1).set_alua("standby", lun=1)
    assert [read(array.device(lun=0, port=port)).sense for port in (1, 2)] == [None, "2/04/0B"]
    assert [read(array.device(lun=1, port=port)).sense for port in (1, 2)] == ["2/04/0B", None]


def test_delayed_reserve_loses_the_race(iscsi_array: IscsiArray) -> None:
    a, b = iscsi_array.device(host="a"), iscsi_array.device(host="b")
    key, register, reserve = b"12345678", "5f 00 00 0000 00000018 00", "5f 01 01 0000 00000018 00"
    for disk in (a, b):
        disk.send(register, write=bytes(8) + key + bytes(8))
    with iscsi_array.hold(on="PERSISTENT RESERVE OUT", host="a") as held:
        slow = a.submit(reserve, write=key + bytes(16))
        held.wait()
        assert b.send(reserve, write=key + bytes(16)).is_good
    assert slow.result().status == ScsiStatus.RESERVATION_CONFLICT


@pytest.mark.parametrize("aptpl", [False, True])
def test_registration_survives_a_power_cut_only_with_aptpl(iscsi_array: IscsiArray, aptpl: bool) -> None:
    register, read_keys, key = "5f 00 00 0000 00000018 00", "5e 00 0000000000 0010 00", b"some key"
    assert iscsi_array.device().send(register, write=bytes(8) + key + bytes([0, 0, 0, 0, aptpl, 0, 0, 0])).is_good
    iscsi_array.power_cut()
    iscsi_array.restart()
    assert iscsi_array.device().send(read_keys, read=16).data[8:] == (key if aptpl else b"")


# Replies, data and volumes


def test_disk_reports_another_wwid(iscsi_array: IscsiArray) -> None:
    page = bytes.fromhex("00 83 000c  01 03 00 08 3000000000000001")  # one locally assigned NAA designator
    iscsi_array.reply(on="INQUIRY", page=0x83, data=page)
    assert iscsi_array.device().send("12 01 83 00ff 00", read=255).data == page


def test_vendor_specific_command_gets_a_reply(iscsi_array: IscsiArray) -> None:
    iscsi_array.reply(on=0xE7, data=b"firmware 1.2")
    assert iscsi_array.device().send("e7 00 00 00 00 00", read=64).data == b"firmware 1.2"


def test_data_is_prepared_and_checked_without_the_initiator(iscsi_array: IscsiArray) -> None:
    disk, volume = iscsi_array.device(), iscsi_array.volume(0)
    volume.write(lba=3, data=BLOCK)
    assert read(disk, 3).data == BLOCK
    write(disk, 8)
    assert volume.read(lba=7, blocks=2) == ZEROS + BLOCK


def test_new_lun_is_announced(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    added = iscsi_array.add_volume("1G")
    assert read(disk).sense == "6/3F/0E"  # REPORTED LUNS DATA HAS CHANGED
    assert read(iscsi_array.device(added.lun)).is_good


def test_removed_lun_is_announced(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory(["8M", "8M,lun=7"])
    disk = array.device()
    array.remove_volume(7)
    assert read(disk).sense == "6/3F/0E"
    assert disk.send("a0 00 00 000000 00000100 00 00", read=256).data[3] == 8  # REPORT LUNS lists one LUN


def test_stale_device_writes_to_the_volume_that_reuses_its_lun(iscsi_array: IscsiArray) -> None:
    # Kubernetes #59946: a node kept its device of a removed LUN. With your own driver, assert that nothing is written.
    iscsi_array.add_volume("8M", lun=5)
    stale = iscsi_array.device(lun=5)
    iscsi_array.remove_volume(5)
    assert write(stale).sense == "5/25/00"  # LOGICAL UNIT NOT SUPPORTED
    new = iscsi_array.add_volume("8M", lun=5)
    assert [write(stale).sense for _ in range(2)] == ["6/29/00", None]
    assert new.read() == BLOCK


# Two sites


def test_initiator_follows_the_standards(iscsi_array: IscsiArray) -> None:
    with iscsi_array.device() as device:
        assert write(device).is_good
    assert iscsi_array.sessions[0].offered["MaxBurstLength"] == "262144"
    assert iscsi_array.violations == []


def test_unsolicited_data_beyond_the_first_burst_is_reported(iscsi_array_factory: ArrayFactory) -> None:
    # libiscsi #144. With your own initiator, assert that there is no violation.
    def send_all_data_at_once(pdu: Pdu) -> Pdu:
        return replace(pdu, data=8 * BLOCK) if isinstance(pdu, ScsiCommandPdu) else pdu

    array = iscsi_array_factory(login={"FirstBurstLength": 1024})
    array.device(rewrite=send_all_data_at_once).send("2A 00 00000000 00 0008 00", write=8 * BLOCK)
    (violation,) = array.violations
    assert violation.rule == "first-burst"
    assert violation.detail == "unsolicited data has 4096 bytes, but FirstBurstLength is 1024"


def test_repeated_login_key_is_reported_although_the_login_succeeds(iscsi_array: IscsiArray) -> None:
    # libiscsi #196: tgt accepted a repeated key, and FreeBSD's target did not.
    def repeat_session_type(pdu: Pdu) -> Pdu:
        if isinstance(pdu, LoginRequestPdu) and pdu.csg == 1:  # the operational stage
            return replace(pdu, data=b"SessionType=Normal\0" + pdu.data)
        return pdu

    assert write(iscsi_array.device(rewrite=repeat_session_type)).is_good
    (violation,) = iscsi_array.violations
    assert (violation.rule, violation.level, violation.section) == ("key-repeated", "MUST", "RFC 7143 §6.3")


def test_second_site_takes_over(active_active_pair: ActiveActivePair) -> None:
    assert write(active_active_pair.a.device()).is_good
    active_active_pair.a.kill()
    survivor = active_active_pair.wait_for_failover()
    assert read(survivor.device()).data == BLOCK


def test_loser_of_a_link_cut_rejects_io(active_active_pair: ActiveActivePair) -> None:
    active_active_pair.link.cut()
    assert active_active_pair.wait_for_failover() is active_active_pair.a
    sense = read(active_active_pair.b.device()).sense
    assert sense is not None and sense.key == 2  # NOT READY


def test_fault_affects_the_paths_to_one_site(active_active_pair: ActiveActivePair) -> None:
    active_active_pair.b.fail(on="write")
    assert write(active_active_pair.a.device()).is_good  # also replicated to b
    assert write(active_active_pair.b.device()).sense == "3/0C/00"


# The quorum disk. Connect your own hosts to ``array_pair.shim_urls``, one at each site.


def test_race_for_the_quorum_disk_has_one_winner(array_pair: ArrayPair) -> None:
    hosts = [array_pair.a.host(), array_pair.b.host()]
    commands = {host.initiator_name: host.submit(RESERVE) for host in hosts}  # both are in flight at once
    winners = [name for name, command in commands.items() if command.result().is_good]
    assert winners == [array_pair.owner]


def test_challenger_wins_the_quorum_disk_from_a_frozen_owner(array_pair: ArrayPair) -> None:
    owner = array_pair.a.host()
    challenger = array_pair.b.host()
    assert owner.send(RESERVE).is_good
    assert challenger.send(RESERVE).status == ScsiStatus.RESERVATION_CONFLICT

    challenger.reset()  # a live owner would now defend the disk by repeating RESERVE within 4 s
    array_pair.wait_until_armed()
    assert challenger.send(RESERVE).is_good
    assert array_pair.owner == challenger.initiator_name

    assert write(array_pair.b.host(lun=1)).is_good  # the data volume has followed the winner
    assert not write(owner).is_good
