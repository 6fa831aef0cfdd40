"""Faults in combination with each other, with task attributes, with pairs, and with configuration changes."""

from pathlib import Path

import pytest

from pairvol.testing import CommandTimeout, IscsiArray, ScsiStatus, SessionLost, UnusedFaultWarning, start_array
from storage_model.nexus import ITNexus
from storage_model.standards.scsi_task import TaskAttribute
from target.assembly.config_source import ConfigSource
from target.cli.main import main as cli
from target.scsi.unit.task import OUTCOME_UNKNOWN, ScsiTask, TaskOutcome
from tests.support.array_reload import reload_array
from tests.support.cdbs import read_cdb
from tests.support.fault_commands import abort, read_letters

pytestmark = pytest.mark.sample("none")


def load(directory: Path, *volumes: str) -> ConfigSource:
    """Return a configuration with a state directory and these volumes, which are given as inline TOML tables."""
    tables = ", ".join(f'{{size = "1M", {each}}}' for each in volumes)
    text = f'volumes = [{tables}]\n[array]\nportals = ["127.0.0.1:0"]\nstate_dir = "state"\n'
    (path := directory / "array.toml").write_text(text)
    return ConfigSource(config_file=str(path))


def reload(array: IscsiArray, source: ConfigSource) -> None:
    array.thread.run(reload_array(array.array, source.build()))


async def test_command_that_is_aborted_while_held_does_not_use_up_another_fault(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    held = iscsi_array.hold(times=1)
    busy = iscsi_array.busy(times=1)
    reading = disk.submit("READ(10)")
    held.wait()
    await abort(iscsi_array, reading)
    assert (busy.hits, disk.send("READ(10)").status) == (0, ScsiStatus.BUSY)


def test_released_command_is_matched_against_the_faults_active_at_its_release(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    with iscsi_array.hold() as held, iscsi_array.fault("ignore") as removed:
        pending = disk.submit("READ(10)", timeout=5)
        held.wait()
        iscsi_array.busy()
    assert (pending.result().status, removed.hits) == (ScsiStatus.BUSY, 0)


def test_held_ping_is_matched_against_the_faults_active_at_its_release(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    with iscsi_array.hold(on="nop") as held:
        with pytest.raises(CommandTimeout):
            disk.ping(0.02)
        held.wait()
        reset = iscsi_array.fault("disconnect", on="nop")
    reset.wait()
    assert iscsi_array.requests[-1].faults == ("hang,on=nop", "disconnect,on=nop")


def test_warning_names_the_older_fault_that_took_the_requests() -> None:
    with start_array() as array:
        array.busy()
        array.fail()
        array.device().send("READ(10)")
        with pytest.warns(UnusedFaultWarning, match="the older fault busy hit"):
            array.close()


def test_held_read_does_not_hold_an_atomic_write(iscsi_array: IscsiArray) -> None:
    with iscsi_array.hold(on="read") as held:
        iscsi_array.device(host="a").submit("READ(10)")
        held.wait()
        assert iscsi_array.device(host="b").send("WRITE ATOMIC(16)", lba=8, write=bytes(512), timeout=5).is_good


def test_cli_removes_a_fault_that_holds_an_ordered_command(iscsi_array: IscsiArray) -> None:
    nexus = ITNexus("iqn.2026-11.org.example:a", bytes(6), 1)
    task = ScsiTask(nexus, 0, 1, read_cdb(0), b"", 512, TaskAttribute.ORDERED)
    held = iscsi_array.hold(lun=0)
    pending = iscsi_array.thread.submit(iscsi_array.array.server.execute(task))
    held.wait()
    assert cli(["-a", iscsi_array.url, "fault", "0", "none"]) == 0
    assert pending.result().status is ScsiStatus.GOOD


def test_bad_digest_does_not_report_an_unknown_outcome_as_aborted(iscsi_array: IscsiArray, monkeypatch) -> None:
    """The peer of a pair can return such an outcome, and the connection must then close without a response."""
    disk = iscsi_array.device(digests=True)
    server = iscsi_array.array.server
    dispatch = server._dispatch

    def dispatch_to_peer(context):
        return dispatch(context) if context.task.faults is None else TaskOutcome(OUTCOME_UNKNOWN)

    monkeypatch.setattr(server, "_dispatch", dispatch_to_peer)
    iscsi_array.fault("bad-digest=header")
    with pytest.raises(SessionLost):
        disk.send("WRITE(10)", write=bytes(512))
    assert iscsi_array.commands[-1].outcome == "ended without status"


def test_short_does_not_hit_a_read_that_is_short_enough_but_has_a_large_buffer(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    fault = iscsi_array.fault("short=512", times=1)
    disk.send("READ(10)", blocks=1, read=4096)
    assert (fault.hits, disk.send("READ(10)", blocks=2).residual) == (0, 512)


def test_failed_sanitize_reports_a_write_error(iscsi_array: IscsiArray) -> None:
    iscsi_array.fail(on="write")
    assert iscsi_array.device().send("SANITIZE/BLOCK ERASE").sense == "3/0C/00"


def test_power_cut_discards_the_writes_to_a_volume_that_a_reload_added(tmp_path: Path) -> None:
    with IscsiArray(load(tmp_path, 'name = "a"')) as array:
        reload(array, load(tmp_path, 'name = "a"', 'name = "b"'))
        array.device(1).write(0, b"x" * 512)
        array.power_cut()
        array.restart()
        assert read_letters(array.device(1)) == b"\0"


def test_new_volume_does_not_inherit_the_faults_of_its_lun(tmp_path: Path) -> None:
    with IscsiArray(load(tmp_path, 'name = "a"')) as array:
        array.busy(lun=0)
        assert array.device(host="a").send("READ(10)").status is ScsiStatus.BUSY
        reload(array, load(tmp_path, 'name = "b", lun = 0'))
        assert array.device(host="b").send("READ(10)").is_good
