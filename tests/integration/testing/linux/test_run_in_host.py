"""``pairvol run --linux``. Each test boots a host, and so checks several things."""

import os
import re
import select
import signal
import subprocess
import sys
import termios

import pytest

pytestmark = pytest.mark.sample("none")

RUN = [sys.executable, "-m", "target", "run"]
SECONDS = 180
CACHE_HOME = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
SCRIPT = """
echo "$PWD|$NOTE|$1|$(cat)|$(cat file)"
echo $(ls /sys/block/$(basename $(readlink $ISCSI_DISK))/slaves | wc -l) paths
pairvol status >/dev/null; exec 3<>/dev/tcp/$(echo $PAIRVOL_CONTROL | cut -d/ -f3 | tr : /)
echo changed >file
grep MemTotal /proc/meminfo >results/memory; iscsiadm -m session >results/sessions
trap 'echo interrupted >&2; exit 7' INT
sleep 600 &
echo waiting
wait
"""


@pytest.mark.parametrize("option", ["--package", "--kernel", "--memory", "--share"])
def test_option_of_a_host_without_linux_is_rejected(option):
    done = subprocess.run([*RUN, option, "sbd", "--", "true"], capture_output=True, text=True)
    assert done.returncode == 2 and f"{option} applies only to a Linux host; add --linux" in done.stderr


@pytest.mark.system
def test_command_gets_the_disk_streams_directory_variables_and_signals(tmp_path):
    (tmp_path / "file").write_text("old")
    (tmp_path / "results").mkdir()
    command = [
        *RUN,
        "--linux",
        "--two-sites",
        "--memory",
        "1G",
        "--share",
        "results",
        "--",
        "bash",
        "-c",
        SCRIPT,
        "name",
        "$(a b)",
    ]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(
        command, cwd=tmp_path, env={**os.environ, "NOTE": "a note"}, text=True, start_new_session=True, **pipes
    ) as run:
        run.stdin.write("input")
        run.stdin.close()
        lines = [run.stdout.readline() for _ in range(3)]
        run.send_signal(signal.SIGINT)
        assert run.stderr.read().startswith("interrupted\npairvol: the command has exited with status 7")
        assert run.wait(SECONDS) == 7
    assert lines == [f"{tmp_path}|a note|$(a b)|input|old\n", "2 paths\n", "waiting\n"]
    assert (tmp_path / "file").read_text() == "old"
    assert int((tmp_path / "results/memory").read_text().split()[1]) > 900_000
    assert (tmp_path / "results/sessions").read_text().count(":3260,") == 2


@pytest.mark.system
def test_shell_has_a_terminal_with_its_size_and_ctrl_c(tmp_path):
    keyboard, terminal = os.openpty()
    termios.tcsetwinsize(terminal, (30, 100))
    settings = termios.tcgetattr(terminal)

    def type_and_expect(keys, pattern):
        os.write(keyboard, keys.encode())
        screen = ""
        while not re.search(pattern, screen):
            assert select.select([keyboard], [], [], SECONDS)[0], screen
            screen += os.read(keyboard, 4096).decode(errors="replace")

    streams = dict.fromkeys(("stdin", "stdout", "stderr"), terminal)
    environment = {**os.environ, "HOME": str(tmp_path), "XDG_CACHE_HOME": CACHE_HOME}
    with subprocess.Popen(["setsid", "--ctty", *RUN, "--linux"], env=environment, **streams) as run:
        try:
            type_and_expect("", r"(?s)with the disks /dev/sda.*root@host1")
            type_and_expect("stty size; blockdev --getsize64 $ISCSI_DISK\r", r"30 100\s+67108864")
            type_and_expect("iscsiadm -m session\r", ":3260,")
            type_and_expect("cat -n\rhello\r", "1\thello")
            type_and_expect("\x03", "root@host1")
            termios.tcsetwinsize(terminal, (40, 120))
            type_and_expect("until stty size | grep '40 '; do sleep 0.1; done\r", "40 .*120")
            os.write(keyboard, b"exit 5\r")
            assert run.wait(SECONDS) == 5
            assert termios.tcgetattr(terminal) == settings
        finally:
            run.kill()
            os.close(keyboard)
            os.close(terminal)
