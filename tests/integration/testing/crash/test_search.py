"""``assert_crash_safe`` finds the power-loss bugs of known programs, and none in their fixed versions."""

import pytest

from pairvol.testing import CrashUnsafe, LinuxNetwork, UserError, assert_crash_safe
from tests.integration.testing.crash import programs

pytestmark = [pytest.mark.system, pytest.mark.xdist_group("crash")]

ONLY_IN_RELEASE_CHECK = pytest.mark.suite("hosts")


@pytest.fixture(scope="module")
def hosts():
    with LinuxNetwork() as network:
        yield [network.add_host(packages=["btrfs-progs", "xfsprogs"]) for _ in range(2)]


def find_failures(hosts, **arguments):
    with pytest.raises(CrashUnsafe) as raised:
        assert_crash_safe(*hosts, **arguments)
    print(raised.value)
    return raised.value.report.failures


def each_program_and_fs():
    for fs in "ext4", "xfs", "btrfs":
        for program in programs.PROGRAMS:
            is_quick = program is programs.rename_without_file_fsync or (fs, program) == ("ext4", programs.sqlite_wal)
            yield pytest.param(fs, program, marks=() if is_quick else ONLY_IN_RELEASE_CHECK)


@pytest.mark.parametrize(("fs", "program"), list(each_program_and_fs()))
def test_program_fails_only_without_its_fix(hosts, fs, program):
    print(assert_crash_safe(*hosts, fs=fs, **program(is_fixed=True)))

    failures = find_failures(hosts, fs=fs, **program(is_fixed=False))
    assert {failure.problem.split()[0] for failure in failures} == {"exit"}


def test_failure_names_the_mark_and_the_file_and_keeps_the_files_from_before_the_check(hosts, tmp_path):
    arguments = programs.rename_without_directory_fsync(is_fixed=False)
    arguments["check"] = f"touch checked; echo run $RANDOM; {arguments['check']}"

    (failure,) = find_failures(hosts, keep=tmp_path, mount_options="noatime,data=writeback", **arguments)

    assert (failure.problem, failure.last_mark) == ("exit 1", "saved")
    assert failure.output.startswith("run ") and failure.old_files == ["version has 2 bytes"]
    assert (tmp_path / "failure-1/version").read_text() == "1\n" and not (tmp_path / "failure-1/checked").exists()


def test_check_runs_once_for_equal_files_and_gets_every_earlier_mark(hosts):
    host = hosts[0]
    host.run("rm -f /root/checks")
    run = r"sleep 600 & echo 'a  b'; mkdir d; sync .; printf '\377 $(c)'"

    report = assert_crash_safe(host, run=run, check='echo "$(ls):$(tr "\\n" /)" >>/root/checks')

    *_, a, b, c, d = checks = host.run("cat /root/checks", text=False).stdout.splitlines()
    assert [a, b, c, d] == [b":", b":a  b/", b"d:a  b/", b"d:a  b/\xff $(c)/"]
    assert len(checks) == report.checks + 2 < report.states  # two are without a power cut
    assert host.run("pgrep -x sleep", check=False).returncode == 1


def test_hanging_check_has_failed(hosts):
    (failure,) = find_failures(hosts, run="touch a", check="test -e a || sleep 600", timeout=10)
    assert failure.problem == "killed after 10 s"


def test_reflink_is_a_step_and_a_sparse_file_costs_only_its_data(hosts):
    setup = "seq 5000 >old; truncate -s 10T sparse"
    run = "touch new; sync new; cp --reflink old new; rm new"
    (failure,) = find_failures(hosts, fs="xfs", setup=setup, run=run, check="test ! -s new")
    assert failure.files == ["new has 23893 bytes"]


def test_limit_takes_a_sample_of_each_run(hosts):
    assert "none of a sample of 6 states" in str(assert_crash_safe(*hosts, run="touch a b", check="true", limit=3))


@ONLY_IN_RELEASE_CHECK
def test_small_sectors_tear_a_page(hosts):
    arguments = {
        "setup": "head -c 4096 /dev/zero >page",
        "run": "yes | dd of=page bs=4096 count=1 iflag=fullblock conv=notrunc,fsync",
        "check": "test $(tr -d '\\0' <page | wc -c) = 0 || yes | cmp -n 4096 - page",
    }
    assert_crash_safe(*hosts, **arguments)
    assert "exit 1" in {failure.problem for failure in find_failures(hosts, sector=512, **arguments)}


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"setup": "echo no room; false"}, "the setup fails: exit 1: no room"),
        ({"run": "touch a; missing"}, "the workload fails: exit 127: .*missing: command not found"),
        ({"run": ["./missing"]}, "the workload fails: exit 127: .*missing: not found; .*PROJECT"),
        ({"check": "if gerp a; then false; fi"}, "the check fails: .*gerp: command not found"),
        ({"run": "yes"}, "the workload has printed over 20,000 lines"),
        ({"run": "touch /root/a", "limit": 1}, "the workload changes no file in its directory"),
        ({"check": "cat b"}, "even without a power cut, the check fails: exit 1: cat: b: No such file"),
        ({"mount_options": "data=none"}, "cannot mount ext4: Invalid argument: .*data"),
    ],
)
def test_broken_test_is_no_failing_state(hosts, arguments, message):
    with pytest.raises(UserError, match=message):
        assert_crash_safe(*hosts, **{"run": "touch a", "check": "true", **arguments})
    assert not hosts[0].run("iscsiadm -m session", check=False).stdout


@ONLY_IN_RELEASE_CHECK
def test_debians_kernel_finds_the_bug_too(linux_host):
    host = linux_host(kernel="debian")
    assert_crash_safe(host, **programs.rename_without_file_fsync(is_fixed=True))
    (failure,) = find_failures([host], **programs.rename_without_file_fsync(is_fixed=False))
    assert failure.files == ["version is empty"]
