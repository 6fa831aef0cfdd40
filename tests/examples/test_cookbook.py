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
    IscsiArray,
    LoginRefused,
    LoginRequestPdu,
    LoginStatus,
    Pdu,
    ReservationType,
    ScsiCommandPdu,
    ScsiStatus,
    SessionError,
    SessionLost,
    TaskFunction,
    TaskFunctionResponse,
    VpdPage,
)

BLOCK = b"x" * 512
ZEROS = bytes(512)
KEY = 111


# SCSI errors


def test_bad_block_is_reported_with_its_lba(iscsi_array: IscsiArray) -> None:
    iscsi_array.fail(on="read", lba=100)
    reply = iscsi_array.device().send("READ(10)", lba=96, blocks=8)
    assert reply.sense == "MEDIUM ERROR, unrecovered read error"
    assert reply.sense.information == 100


def test_disk_becomes_ready(iscsi_array: IscsiArray) -> None:
    iscsi_array.fail(on="TEST UNIT READY", sense="NOT READY, becoming ready", times=3)
    disk = iscsi_array.device()
    for _ in range(3):
        assert disk.send("TEST UNIT READY").sense == "NOT READY, becoming ready"
    disk.test_unit_ready()


def test_recovered_error_is_a_success(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    iscsi_array.fail(on="write", sense="RECOVERED ERROR, recovered data with retries")
    assert disk.send("WRITE(10)", write=BLOCK).sense == "RECOVERED ERROR, recovered data with retries"
    assert disk.read(0) == BLOCK


def test_every_tenth_write_finds_the_queue_full(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    iscsi_array.fail(on="write", status="TASK SET FULL", every=10)
    statuses = [disk.send("WRITE(10)", write=BLOCK).status for _ in range(30)]
    assert statuses.count(ScsiStatus.TASK_SET_FULL) == 3


def test_short_read_has_a_residual(iscsi_array: IscsiArray) -> None:
    iscsi_array.fault("short=1024", on="read")
    reply = iscsi_array.device().send("READ(10)", blocks=8)
    assert (reply.status, len(reply.data), reply.residual) == (ScsiStatus.GOOD, 1024, 3072)


def test_wrong_data_has_good_status(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    disk.write(0, BLOCK)
    iscsi_array.fault("corrupt", on="read")
    reply = disk.send("READ(10)")
    assert reply.is_good and reply.data != BLOCK


def test_unit_attentions_report_power_on_and_growth(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device(clear_unit_attention=False)
    iscsi_array.resize("128M")
    assert disk.send("TEST UNIT READY").sense == "UNIT ATTENTION, power on reset or bus device reset occurred"
    assert disk.send("TEST UNIT READY").sense == "UNIT ATTENTION, capacity data has changed"
    disk.test_unit_ready()


# Other disks


def test_long_transfer_must_be_split(iscsi_array_factory: ArrayFactory) -> None:
    disk = iscsi_array_factory("64M,max-transfer=64K").device()
    disk.read(0, blocks=128)
    assert disk.send("READ(10)", blocks=129).sense == "ILLEGAL REQUEST, invalid field in CDB"


def test_disk_lacks_a_command(iscsi_array_factory: ArrayFactory) -> None:
    disk = iscsi_array_factory("64M,emulate=scsi_debug").device()
    assert disk.send("PERSISTENT RESERVE IN/READ KEYS").sense == "ILLEGAL REQUEST, invalid command operation code"


def test_page_from_a_bug_report(iscsi_array_factory: ArrayFactory, tmp_path: Path) -> None:
    (tmp_path / "limits.hex").write_text("00 b0 00 0c 01 01 00 01  00 00 40 00 00 00 40 00")  # LIO's short page
    (tmp_path / "disk.toml").write_text('vpd_file = "limits.hex"')
    disk = iscsi_array_factory(f"64M,emulate={tmp_path}/disk.toml").device()
    assert len(disk.send("INQUIRY", page_code=VpdPage.BLOCK_LIMITS).data) == 16


# Timeouts and lost connections


def test_write_with_a_lost_reply_is_aborted_but_stored(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    iscsi_array.fault("lose-reply", on="write")
    with pytest.raises(CommandTimeout):
        disk.send("WRITE(10)", write=BLOCK, timeout=1)
    assert disk.read(0) == BLOCK
    assert [request.name for request in iscsi_array.requests] == ["LOGIN", "WRITE(10)", "ABORT TASK", "READ(10)"]


def test_failed_lu_reset_needs_a_target_reset(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    iscsi_array.fail(on="LOGICAL UNIT RESET")
    assert disk.task_management(TaskFunction.LOGICAL_UNIT_RESET) == TaskFunctionResponse.REJECTED
    assert disk.task_management(TaskFunction.TARGET_WARM_RESET) == TaskFunctionResponse.COMPLETE


def test_connection_is_reset_at_the_third_write(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    iscsi_array.fault("disconnect", on="write", after=2, times=1)
    disk.write(0, BLOCK)
    disk.write(1, BLOCK)
    with pytest.raises(SessionLost):
        disk.write(2, BLOCK)
    disk.reconnect()
    assert disk.read(0, blocks=3) == BLOCK + BLOCK + ZEROS


def test_data_with_a_bad_digest_is_not_used(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device(digests=True)
    iscsi_array.fault("bad-digest=data", on="read")
    with pytest.raises(SessionError, match="digest"):
        disk.read(0)


def test_only_flushed_writes_survive_a_power_cut(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    disk.write(0, BLOCK)
    disk.synchronize_cache()
    assert iscsi_array.commands[-1].name == "SYNCHRONIZE CACHE(10)"
    disk.write(1, BLOCK)
    iscsi_array.power_cut()
    iscsi_array.restart()
    assert iscsi_array.device().read(0, blocks=2) == BLOCK + ZEROS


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
    iscsi_array.device(timeout=10).read(0)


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
    disk.write(0, data)
    assert disk.read(0, blocks=128) == data


def test_target_has_an_alias_and_a_longer_chap_challenge(iscsi_array_factory: ArrayFactory) -> None:
    login = {"TargetAlias": "Test array", "ChapChallengeLength": 32}
    array = iscsi_array_factory(chap=("user", "secret123456"), login=login)
    assert array.device().read(0) == ZEROS


# Multipath and clusters


def test_path_is_ready_but_fails_all_io(iscsi_array_factory: ArrayFactory) -> None:
    # multipath-tools #54: the path passes its check, so multipathd reinstates it again and again.
    array = iscsi_array_factory(ports=2)
    broken, working = array.device(port=1), array.device(port=2)
    array.fail(on="read+write", sense="HARDWARE ERROR, internal target failure", port=1)
    broken.test_unit_ready()
    assert not broken.send("WRITE(10)", write=BLOCK).is_good
    working.write(0, BLOCK)


def test_path_is_in_an_alua_transition(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory(ports=2)
    disk = array.device(port=2)
    array.port(2).alua = "transitioning"
    assert disk.send("READ(10)").sense == "UNIT ATTENTION, asymmetric access state changed"
    assert disk.send("READ(10)").sense == "NOT READY, ALUA transition"
    array.port(2).alua = "active/optimized"
    assert disk.send("READ(10)").sense == "UNIT ATTENTION, asymmetric access state changed"
    disk.read(0)


def test_each_lun_has_its_own_active_port(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory(["8M", "8M"], ports=2)
    array.port(2).set_alua("standby", lun=0)
    array.port(1).set_alua("standby", lun=1)
    array.device(lun=0, port=1).read(0)
    assert array.device(lun=0, port=2).send("READ(10)").sense == "NOT READY, standby"
    assert array.device(lun=1, port=1).send("READ(10)").sense == "NOT READY, standby"
    array.device(lun=1, port=2).read(0)


def test_delayed_reserve_loses_the_race(iscsi_array: IscsiArray) -> None:
    a, b = iscsi_array.device(host="a"), iscsi_array.device(host="b")
    for disk in (a, b):
        disk.pr_register(KEY)
    with iscsi_array.hold(on="PERSISTENT RESERVE OUT", host="a") as held:
        slow = a.submit("PERSISTENT RESERVE OUT/RESERVE", reservation_key=KEY, pr_type=ReservationType.WRITE_EXCLUSIVE)
        held.wait()
        b.pr_reserve(KEY, ReservationType.WRITE_EXCLUSIVE)
    assert slow.result().status == ScsiStatus.RESERVATION_CONFLICT


@pytest.mark.parametrize("aptpl", [False, True])
def test_registration_survives_a_power_cut_only_with_aptpl(iscsi_array: IscsiArray, aptpl: bool) -> None:
    iscsi_array.device().pr_register(KEY, aptpl=aptpl)
    iscsi_array.power_cut()
    iscsi_array.restart()
    assert iscsi_array.device().pr_read_keys() == ([KEY] if aptpl else [])


# Replies, data and volumes


def test_disk_reports_another_wwid(iscsi_array: IscsiArray) -> None:
    page = bytes.fromhex("00 83 000c  01 03 00 08 3000000000000001")  # one locally assigned NAA designator
    iscsi_array.reply(on="INQUIRY", page=VpdPage.DEVICE_IDENTIFICATION, data=page)
    assert iscsi_array.device().send("INQUIRY", page_code=VpdPage.DEVICE_IDENTIFICATION).data == page


def test_vendor_specific_command_gets_a_reply(iscsi_array: IscsiArray) -> None:
    iscsi_array.reply(on=0xE7, data=b"firmware 1.2")
    assert iscsi_array.device().send("e7 00 00 00 00 00", read=64).data == b"firmware 1.2"


def test_data_is_prepared_and_checked_without_the_initiator(iscsi_array: IscsiArray) -> None:
    disk, volume = iscsi_array.device(), iscsi_array.volume(0)
    volume.write(lba=3, data=BLOCK)
    assert disk.read(3) == BLOCK
    disk.write(8, BLOCK)
    assert volume.read(lba=7, blocks=2) == ZEROS + BLOCK


def test_new_lun_is_announced(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    added = iscsi_array.add_volume("1G")
    assert disk.send("READ(10)").sense == "UNIT ATTENTION, reported LUNs data has changed"
    iscsi_array.device(added.lun).read(0)


def test_removed_lun_is_announced(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory(["8M", "8M,lun=7"])
    disk = array.device()
    array.remove_volume(7)
    assert disk.send("READ(10)").sense == "UNIT ATTENTION, reported LUNs data has changed"
    assert disk.report_luns() == [0]


def test_stale_device_writes_to_the_volume_that_reuses_its_lun(iscsi_array: IscsiArray) -> None:
    # Kubernetes #59946: a node kept its device of a removed LUN. With your own driver, assert that nothing is written.
    iscsi_array.add_volume("8M", lun=5)
    stale = iscsi_array.device(lun=5)
    iscsi_array.remove_volume(5)
    assert stale.send("WRITE(10)", write=BLOCK).sense == "ILLEGAL REQUEST, logical unit not supported"
    new = iscsi_array.add_volume("8M", lun=5)
    assert stale.send("WRITE(10)", write=BLOCK).sense == "UNIT ATTENTION, power on reset or bus device reset occurred"
    stale.write(0, BLOCK)
    assert new.read() == BLOCK


# Two sites


def test_initiator_follows_the_standards(iscsi_array: IscsiArray) -> None:
    with iscsi_array.device() as device:
        device.write(0, BLOCK)
    assert iscsi_array.sessions[0].offered["MaxBurstLength"] == "262144"
    assert iscsi_array.violations == []


def test_unsolicited_data_beyond_the_first_burst_is_reported(iscsi_array_factory: ArrayFactory) -> None:
    # libiscsi #144. With your own initiator, assert that there is no violation.
    def send_all_data_at_once(pdu: Pdu) -> Pdu:
        return replace(pdu, data=8 * BLOCK) if isinstance(pdu, ScsiCommandPdu) else pdu

    array = iscsi_array_factory(login={"FirstBurstLength": 1024})
    array.device(rewrite=send_all_data_at_once).send("WRITE(10)", write=8 * BLOCK)
    (violation,) = array.violations
    assert violation.rule == "first-burst"
    assert violation.detail == "unsolicited data has 4096 bytes, but FirstBurstLength is 1024"


def test_repeated_login_key_is_reported_although_the_login_succeeds(iscsi_array: IscsiArray) -> None:
    # libiscsi #196: tgt accepted a repeated key, and FreeBSD's target did not.
    def repeat_session_type(pdu: Pdu) -> Pdu:
        if isinstance(pdu, LoginRequestPdu) and pdu.csg == 1:  # the operational stage
            return replace(pdu, data=b"SessionType=Normal\0" + pdu.data)
        return pdu

    iscsi_array.device(rewrite=repeat_session_type).write(0, BLOCK)
    (violation,) = iscsi_array.violations
    assert (violation.rule, violation.level, violation.section) == ("key-repeated", "MUST", "RFC 7143 §6.3")


def test_second_site_takes_over(active_active_pair: ActiveActivePair) -> None:
    active_active_pair.a.device().write(0, BLOCK)
    active_active_pair.a.kill()
    survivor = active_active_pair.wait_for_failover()
    assert survivor.device().read(0) == BLOCK


def test_loser_of_a_link_cut_rejects_io(active_active_pair: ActiveActivePair) -> None:
    active_active_pair.link.cut()
    assert active_active_pair.wait_for_failover() is active_active_pair.a
    assert active_active_pair.b.device().send("READ(10)").sense == "NOT READY"


def test_fault_affects_the_paths_to_one_site(active_active_pair: ActiveActivePair) -> None:
    active_active_pair.b.fail(on="write")
    active_active_pair.a.device().write(0, BLOCK)  # also replicated to b
    assert active_active_pair.b.device().send("WRITE(10)", write=BLOCK).sense == "MEDIUM ERROR, write error"


# The quorum disk. Connect your own hosts to ``array_pair.shim_urls``, one at each site.


def test_race_for_the_quorum_disk_has_one_winner(array_pair: ArrayPair) -> None:
    hosts = [array_pair.a.host(), array_pair.b.host()]
    commands = {host.initiator_name: host.submit("RESERVE(6)") for host in hosts}  # both are in flight at once
    winners = [name for name, command in commands.items() if command.result().is_good]
    assert winners == [array_pair.owner]


def test_challenger_wins_the_quorum_disk_from_a_frozen_owner(array_pair: ArrayPair) -> None:
    owner = array_pair.a.host()
    challenger = array_pair.b.host()
    owner.reserve()
    assert challenger.send("RESERVE(6)").status == ScsiStatus.RESERVATION_CONFLICT

    challenger.reset()  # a live owner would now defend the disk by repeating RESERVE within 4 s
    array_pair.wait_until_armed()
    challenger.reserve()
    assert array_pair.owner == challenger.initiator_name

    array_pair.b.host(lun=1).write(0, BLOCK)  # the data volume has followed the winner
    assert not owner.send("WRITE(10)", write=BLOCK).is_good
