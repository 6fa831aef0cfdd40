"""A command that another host aborts gets TASK ABORTED: at both sites, through the shim, and as its profile says."""

import pytest

from pairvol.testing import ModeField, ReservationType, ScsiStatus, TaskFunction

pytestmark = pytest.mark.sample("none")

SHARED = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY
DATA = b"x" * 512
ABORTS = {
    "LUN reset": lambda disk: disk.reset(),
    "target reset": lambda disk: disk.task_management(TaskFunction.TARGET_WARM_RESET),
    "CLEAR TASK SET": lambda disk: disk.task_management(TaskFunction.CLEAR_TASK_SET),
    "PREEMPT AND ABORT": lambda disk: disk.pr_preempt_and_abort(2, 1, SHARED),
}


def hold_write(array, disk):
    held = array.hold(on="write", times=1)
    write = disk.submit("WRITE(10)", write=DATA)
    held.wait()
    return write


def register(victim, other):
    victim.pr_register(1)
    other.pr_register(2)
    other.pr_reserve(2, SHARED)


@pytest.mark.parametrize("abort", ABORTS)
def test_write_that_another_host_aborts_gets_task_aborted(iscsi_array, abort):
    victim, other = iscsi_array.device(host="node1"), iscsi_array.device(host="node2")
    register(victim, other)
    assert victim.mode_sense(ModeField.TAS)

    write = hold_write(iscsi_array, victim)
    ABORTS[abort](other)
    assert write.result().status is ScsiStatus.TASK_ABORTED
    assert [each.outcome for each in iscsi_array.commands if each.name.startswith("WRITE")] == ["TASK ABORTED"]
    assert iscsi_array.volume().read() == bytes(512)


def test_write_that_a_host_of_the_other_site_aborts_gets_task_aborted(active_active_pair):
    sites = active_active_pair.a, active_active_pair.b
    for near, far in (sites, sites[::-1]):
        for abort in ("LUN reset", "target reset", "PREEMPT AND ABORT"):
            victim = near.device(host="node1", retry_unit_attention=True)
            other = far.device(host="node2", retry_unit_attention=True)
            register(victim, other)
            write = hold_write(near, victim)
            ABORTS[abort](other)
            assert write.result().status is ScsiStatus.TASK_ABORTED, abort
            other.pr_clear(2)
            victim.close()
            other.close()


def test_task_aborted_passes_the_shim(array_pair):
    owner = array_pair.a.host()
    assert owner.send("RESERVE(6)").is_good
    write = hold_write(array_pair.a, owner)
    array_pair.a.host(name="third").reset()
    assert write.result().status is ScsiStatus.TASK_ABORTED


@pytest.mark.parametrize(
    ("profile", "tas", "outcome"), [("lio", 1, "TASK ABORTED"), ("tgt", 0, "ended without status")]
)
def test_tas_bit_of_a_device_profile_is_obeyed(iscsi_array_factory, profile, tas, outcome):
    array = iscsi_array_factory([f"8M,emulate={profile}"])
    victim, other = array.device(host="node1"), array.device(host="node2")
    assert victim.mode_sense(ModeField.TAS) == tas

    write = hold_write(array, victim)
    other.reset()
    assert victim.send("TEST UNIT READY").sense == "UNIT ATTENTION"
    assert [each.outcome for each in array.commands if each.name.startswith("WRITE")] == [outcome]
    assert write.done() == bool(tas)
    write.cancel()
