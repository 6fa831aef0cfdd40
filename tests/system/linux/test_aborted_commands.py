"""The reaction of Linux to commands that another host aborts."""

import pytest

from pairvol.testing import start_array
from tests.system.linux.shell import Shell

pytestmark = [pytest.mark.slow, pytest.mark.suite("linux", "hosts")]


def test_aborted_commands_are_retried_without_error_recovery(shell: Shell) -> None:
    """another host's LUN reset and PREEMPT AND ABORT: Linux retries, and does not wait for its timeout"""
    with start_array("8MiB") as array:
        shell.use(array.address, array.iqn)
        shell("login one; login two")
        shell.variables |= {"first": shell("disk_of one 0").strip(), "second": shell("disk_of two 0").strip()}
        shell("sg_persist --out --register --param-sark=0xaaa $first")
        shell("sg_persist --out --register --param-sark=0xbbb $second")
        shell("sg_persist --out --reserve --param-rk=0xbbb --prout-type=5 $second")

        def abort_write(command):
            held = array.hold(on="write", times=1)
            write = shell.start("write_block $first && echo written || echo failed")
            held.wait(timeout=60)
            shell(command)
            return write.result().strip()

        assert abort_write("sg_reset --device --no-esc $(sg_of $second)") == "written"
        shell("until_true test_unit_ready $second")
        fence = "sg_persist --out --preempt-abort --param-rk=0xbbb --param-sark=0xaaa --prout-type=5 $second"
        assert abort_write(fence) == "failed"
        shell("logout one; logout two")

        writes = [each.status.name for each in array.commands if each.name.startswith("WRITE")]
        attempts = [status for status in writes if status != "CHECK_CONDITION"]  # without the unit attentions
        assert attempts == ["TASK_ABORTED", "GOOD", "TASK_ABORTED", "RESERVATION_CONFLICT"]
        assert not [each for each in array.requests if each.name == "ABORT TASK"]
