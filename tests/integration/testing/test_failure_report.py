"""The report of a failed test, as a user's pytest prints it."""

import re
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from pairvol.testing import Report, start_array
from tests.support.pages import is_printed, page

pytestmark = pytest.mark.sample("none")

OUT_OF_RANGE = "ILLEGAL REQUEST, logical block address out of range (5/21/00)"
SUITE = """
import logging
import subprocess
import sys
import unittest
from dataclasses import replace

import pytest
from pairvol.testing import CommandTimeout, DataOutPdu, Device, LoginRefused, start_array
from target.testing.linux.journal import Recorder

SECRET = "".join(reversed("654321terces"))


def test_both_hosts_reserve_the_quorum_disk(array_pair):
    array_pair.a.host().reserve()
    array_pair.b.host().reserve()


def test_site_loss(array_pair_factory):
    pair = array_pair_factory(witness=True)
    pair.a.host().reserve()
    pair.a.kill()
    assert pair.wait_for_failover().host().read(0) == b""


def test_faults(iscsi_array_factory):
    array = iscsi_array_factory(ports=2)
    disk = array.device(port=2, retry_unit_attention=True)
    array.unit_attention("capacity data has changed")
    disk.unmap(8, 16)
    disk.send("PERSISTENT RESERVE OUT/PREEMPT", reservation_key=7, service_action_reservation_key=9, pr_type=3)
    disk.vpd_supported_pages()
    array.fault("lose-reply", on="write")
    with pytest.raises(CommandTimeout):
        disk.send("WRITE(10)", write=bytes(512), timeout=0.2)
    array.clear_commands()
    held = array.hold(on="READ(10)")
    disk.submit("READ(10)")
    held.wait()
    assert disk.send("VERIFY(10)", lba=1 << 30, dpo=True).sense == "write error"


def test_set_of_names(iscsi_array):
    assert iscsi_array.device().send("TEST UNIT READY").status in {"GOOD", "BUSY"}


def test_other_initiator(iscsi_array):
    iscsi_array.fail(on="write", lba=3)
    device = f"pairvol.testing.Device({iscsi_array.url!r}, 'iqn.2026-11.org:vm')"
    script = f"import pairvol.testing; {device}.write(3, bytes(512))"
    status = subprocess.run([sys.executable, "-c", script], capture_output=True).returncode
    iscsi_array.close()
    assert status == 0


def test_many_commands(iscsi_array):
    disk = iscsi_array.device()
    disk.send("READ(16)", lba=1 << 40)
    for lba in range(100):
        disk.write(lba, bytes(512))
        disk.read(lba)
    for lba in range(100):
        disk.read(lba)
    assert False


def test_wrong_secret(iscsi_array_factory):
    array = iscsi_array_factory(chap=("user", SECRET))
    array.device().test_unit_ready()
    Device(array.url.replace("//", f"//user%{SECRET}7@"))


def test_wrapped_error(iscsi_array_factory):
    array = iscsi_array_factory(chap=("user", SECRET))
    try:
        array.device(chap=("user", SECRET + "7"))
    except LoginRefused:
        pytest.fail("no login")


class TestWithUnittest(unittest.TestCase):
    @pytest.fixture(autouse=True)
    def start_array(self, iscsi_array_factory):
        self.array = iscsi_array_factory(chap=("user", SECRET))

    def test_unittest(self):
        self.array.device(chap=("user", SECRET + "7"))


def test_failed_cleanup(iscsi_array):
    try:
        assert not iscsi_array, "the first failure"
    finally:
        iscsi_array.device().read(1 << 30)


def test_two_paths(iscsi_array_factory):
    array = iscsi_array_factory(ports=2)
    slow, fast = array.device(port=1), array.device(port=2)
    with array.hold(on="write", port=1) as held:
        write = slow.submit("WRITE(10)", write=bytes(512))
        held.wait()
        fast.reserve()
        fast.write(0, bytes(512))
    assert write.result().is_good


@pytest.fixture
def broken_setup(iscsi_array):
    iscsi_array.fail(on="read")
    iscsi_array.device().read(0)


def test_failed_setup(broken_setup):
    pass


@pytest.fixture(scope="module")
def shared_disk():
    with start_array() as array:
        disk = array.device(host="shared")
        disk.pr_register(1)
        yield array, disk


@pytest.fixture
def prepared(iscsi_array):
    iscsi_array.device(host="prepared").reserve()


def test_earlier(shared_disk):
    shared_disk[1].write(99, bytes(512))
    Recorder("node1", "Debian 13").add("kernel: earlier")


def test_own_fixtures(shared_disk, prepared, pairvol_report):
    pairvol_report.watch(shared_disk[0])
    Recorder("node1", "Debian 13").add("kernel: I/O error")
    assert False


def test_wrong_data_sn(iscsi_array_factory):
    array = iscsi_array_factory(login={"InitialR2T": True, "ImmediateData": False})
    disk = array.device(rewrite=lambda pdu: replace(pdu, data_sn=8) if isinstance(pdu, DataOutPdu) else pdu)
    disk.write(0, bytes(512))


def test_own_log(iscsi_array):
    logging.getLogger("driver").warning("a line of the driver")
    logging.getLogger("pairvol.array").info("a line of pairvol", exc_info=OSError("undecodable \\udcff"))
    assert False


def test_no_fixture():
    with start_array() as array:
        logging.getLogger("pairvol.array").warning("a line of pairvol")
        array.fail(on="read")
        array.device().read(0)


def test_caplog(iscsi_array, caplog):
    logging.getLogger("pairvol.array").warning("a line of pairvol")
    assert caplog.messages == ["a line of pairvol"]
"""


def run_pytest(directory: Path, suite: str, *options: str) -> dict[str, str]:
    """Run ``suite`` as a user's project, and return the output for each failed test by its name."""
    (directory / "test_suite.py").write_text(suite)
    (directory / "pytest.ini").write_text("[pytest]\nasyncio_default_fixture_loop_scope = function\n")
    command = [sys.executable, "-m", "pytest", "-rN", "-Werror", f"--basetemp={directory / 'temp'}", *options]
    output = subprocess.run(command, cwd=directory, stdout=subprocess.PIPE, text=True, timeout=300).stdout
    parts = re.split(r"^_+ (?:ERROR at setup of |\w+\.)?(test_\w+) _+$", output, flags=re.MULTILINE)
    return dict(zip(parts[1::2], parts[2::2], strict=True))


def list_lines(failure: str) -> list[str]:
    """Return the lines of the report's section without their times."""
    section = failure.partition("pairvol's commands and events")[2].partition("The whole log")[0]
    return [line[9:] for line in section.splitlines()[1:]]


def read_whole_log(failure: str) -> str:
    return Path(re.findall(r"^The whole log, of \d+ lines: (.+)$", failure, re.MULTILINE)[0]).read_text()


@pytest.fixture(scope="module")
def failures(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    return run_pytest(tmp_path_factory.mktemp("project"), SUITE, "-n1", "--tb=long", "-p", "no:cacheprovider")


def test_report_is_the_one_on_the_page(failures: dict[str, str]) -> None:
    failure = failures["test_both_hosts_reserve_the_quorum_disk"]
    (shown,) = (block.text for block in page("target/docs/cdb-tests.md").blocks if block.language == "text")

    assert len(list_lines(failure)) == len(list_lines(shown))
    for expected, line in zip(list_lines(shown), list_lines(failure), strict=True):
        assert is_printed(expected, line), failure
    assert failure.count("Captured") == 1 and "device.py" not in failure
    assert "volume add quorum" in read_whole_log(failure)


def test_site_loss_is_shown_with_its_sites_and_without_the_setup(failures: dict[str, str]) -> None:
    lines = list_lines(failures["test_site_loss"])
    beginnings = "[a] node-a LUN 0 RESERVE(6)", "[a] array: killed", "[b] warning: link", "[b] node-b LUN 0 READ(10)"
    positions = [next(index for index, line in enumerate(lines) if line.startswith(each)) for each in beginnings]
    assert positions == sorted(positions)
    assert any(line.startswith("[b] pair ") and "automatic takeover by b" in line for line in lines)
    assert not any("volume add" in line or "host add" in line for line in lines)


def test_shims_of_a_lost_site_share_short_lines(failures: dict[str, str]) -> None:
    lines = [line.removeprefix("[a shim] ") for line in list_lines(failures["test_site_loss"]) if "[a shim]" in line]
    beginnings = ["host node-a: disconnected: ", "warning: cannot connect to ", "warning: lost the array: "]
    assert len(lines) == len(beginnings) and all(map(str.startswith, sorted(lines), beginnings, strict=True)), lines


def test_command_is_shown_with_its_port_its_fault_and_each_attempt(failures: dict[str, str]) -> None:
    lines = [re.sub(r"; took \S+ s, until \S+|  \[.*", "", line) for line in list_lines(failures["test_faults"])]
    lines.remove("[port 2] host-a LUN 0 ABORT TASK: COMPLETE")
    lines.remove(next(line for line in lines if line.startswith("violation: lba-range (MUST")))
    assert lines == [
        "[port 2] host-a LUN 0 UNMAP: CHECK CONDITION, UNIT ATTENTION, capacity data has changed (6/2A/09);"
        " the device retries  LBA 8+16",
        "[port 2] host-a LUN 0 UNMAP: GOOD  LBA 8+16",
        "[port 2] host-a LUN 0 PERSISTENT RESERVE OUT/PREEMPT pr_type=EXCLUSIVE_ACCESS reservation_key=7"
        " service_action_reservation_key=9: RESERVATION CONFLICT",
        "[port 2] host-a LUN 0 INQUIRY page_code=SUPPORTED_PAGES: GOOD",
        "fault 1: set: lose-reply,on=write",
        "[port 2] host-a LUN 0 WRITE(10): CommandTimeout: the command timed out; fault lose-reply,on=write  LBA 0+1",
        "fault 2: set: hang,on=READ(10)",
        "[port 2] host-a LUN 0 READ(10): in progress; fault hang,on=READ(10)  LBA 0+1",
        f"[port 2] host-a LUN 0 VERIFY(10) dpo=1: CHECK CONDITION, {OUT_OF_RANGE}  LBA 1073741824+1",
    ]


def test_failed_comparison_names_the_sense_code(failures: dict[str, str]) -> None:
    assert f"assert '{OUT_OF_RANGE}' == 'write error'" in failures["test_faults"]


def test_failed_search_in_a_set_of_names_is_explained(failures: dict[str, str]) -> None:
    assert "use a list of names" in failures["test_set_of_names"]


def test_initiator_in_another_process_is_shown_after_the_array_has_closed(failures: dict[str, str]) -> None:
    lines = list_lines(failures["test_other_initiator"])
    assert "vm LOGIN: SUCCESS" in lines
    write = "vm LUN 0 WRITE(10): CHECK CONDITION, MEDIUM ERROR, write error (3/0C/00); fault fail,on=write,lba=3"
    assert f"{write}  LBA 3+1  [2a 00 00 00 00 03 00 00 01 00]" in lines


def test_long_report_keeps_an_early_error_and_the_last_commands(failures: dict[str, str]) -> None:
    failure = failures["test_many_commands"]
    first, gap, *latest = (line for line in list_lines(failure) if not line.startswith("violation"))
    assert "READ(16): CHECK CONDITION" in first
    assert (gap, len(latest)) == ("omitted lines: 175", 25)
    assert latest[-1].startswith("host-a LUN 0 READ(10): GOOD (101 times)  the last at LBA 99+1")
    assert read_whole_log(failure).count("READ(10): GOOD") == 200


def test_equal_commands_of_two_sessions_keep_their_own_ports_and_faults(failures: dict[str, str]) -> None:
    held, _reserve, direct = (line for line in list_lines(failures["test_two_paths"]) if "host-a LUN" in line)
    assert held.startswith("[port 1] host-a LUN 0 WRITE(10): RESERVATION CONFLICT; fault hang,on=write,port=1; took ")
    assert direct.startswith("[port 2] host-a LUN 0 WRITE(10): GOOD  LBA")


def test_error_in_a_cleanup_does_not_hide_the_first_failure(failures: dict[str, str]) -> None:
    assert "AssertionError: the first failure" in failures["test_failed_cleanup"]
    assert "device.py" not in failures["test_failed_cleanup"]


@pytest.mark.parametrize("test", ["test_wrong_secret", "test_wrapped_error", "test_unittest"])
def test_failed_login_shows_no_secret(failures: dict[str, str], test: str) -> None:
    failure = failures[test]
    assert "LOGIN: AUTHENTICATION FAILURE" in failure
    assert "secret123456" not in failure + read_whole_log(failure)


def test_failed_setup_is_shown(failures: dict[str, str]) -> None:
    assert "READ(10): CHECK CONDITION" in list_lines(failures["test_failed_setup"])[-1]


def test_commands_of_own_fixtures_are_shown_but_not_those_of_earlier_tests(failures: dict[str, str]) -> None:
    registration, reservation, event, kernel, versions = list_lines(failures["test_own_fixtures"])
    assert "shared LUN 0 PERSISTENT RESERVE OUT/REGISTER" in registration
    assert "prepared LUN 0 RESERVE(6): GOOD" in reservation
    assert event.endswith("prepared reserved it (RESERVE)")
    assert (kernel, versions) == ("[node1] kernel: I/O error", "Linux hosts: Debian 13")


def test_mistake_of_the_initiator_is_shown_as_the_cause_and_as_a_violation(failures: dict[str, str]) -> None:
    write, violation = list_lines(failures["test_wrong_data_sn"])
    assert "ABORTED COMMAND, protocol service CRC error (B/47/05); DataSN is 8 instead of 0; took" in write
    assert violation.startswith("violation: data-order (MUST, ") and "host-a: Data-Out: DataSN is 8" in violation


def test_other_logs_and_tests_without_a_fixture_are_left_alone(failures: dict[str, str]) -> None:
    assert "a line of the driver" in failures["test_own_log"].partition("Captured log call")[2]
    assert "a line of pairvol" in failures["test_no_fixture"].partition("Captured log call")[2]
    assert "device.py" in failures["test_no_fixture"]
    assert "commands and events" not in failures["test_no_fixture"]
    assert "test_caplog" not in failures


def test_options_restore_the_log_and_the_whole_traceback(tmp_path: Path) -> None:
    (failure,) = run_pytest(tmp_path, SUITE, "-k", "failed_setup", "--log-level=INFO", "--full-trace").values()
    assert "fault 1: set" in failure.partition("Captured log setup")[2].partition("commands and events")[0]
    assert "device.py" in failure
    assert "fault 1: set: fail,on=read" in list_lines(failure)


def test_warnings_still_reach_the_log_file_and_junit_has_the_report(tmp_path: Path) -> None:
    options = "--log-file=log", "--junitxml=junit.xml", "-o", "junit_logging=log", "--show-capture=log"
    (failure,) = run_pytest(tmp_path, SUITE, "-k", "both_hosts", *options).values()
    assert "RESERVE(6): GOOD" in failure
    assert "RESERVE(6): GOOD" in (tmp_path / "junit.xml").read_text()
    assert {line.split()[0] for line in (tmp_path / "log").read_text().splitlines()} == {"WARNING"}


def test_repeated_violation_is_shown_with_the_command_at_whose_time_it_stands(tmp_path: Path) -> None:
    with start_array("8M") as array, closing(Report(is_log_wanted=False)) as report:
        report.watch(array)
        for lba in (1_000_000, 2_000_000):
            array.device().send("READ(10)", lba=lba)
        (line,) = (each for each in report.format_failure(lambda: tmp_path).splitlines() if "violation:" in each)
        assert "LBA 2000000" in line and "[28 00 00 1e 84 80" in line
        assert "LBA 1000000" in array.violations[0].detail


def test_array_that_outlives_a_report_keeps_its_events() -> None:
    with closing(Report(is_log_wanted=False)):
        array = start_array()
    with array:
        array.add_volume("8M,name=later")
        assert any("later" in event.text for event in array.array.history.local.events)


QEMU_SUITE = """
import subprocess


def test_qemu(iscsi_array):
    iscsi_array.busy(on="read", times=2)
    subprocess.run(["qemu-io", "-f", "raw", "-c", "read -P 1 0 4k", iscsi_array.url], check=True, timeout=60)
"""


def test_commands_of_qemu_are_shown(tmp_path: Path, require_tool: Callable[[str], str]) -> None:
    require_tool("qemu-io")
    lines = list_lines(run_pytest(tmp_path, QEMU_SUITE)["test_qemu"])
    assert any("LUN 0 READ(10): BUSY; fault busy,on=read,times=2 (2 times)  LBA 0+8" in line for line in lines)
