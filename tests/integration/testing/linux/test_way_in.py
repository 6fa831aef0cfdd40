"""A terminal in a Linux host, connections to it, and commands in the background."""

import os
import re
import select
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from pairvol.testing import CommandFailed, LinuxNetwork, UserError
from target.testing.linux import commands

pytestmark = pytest.mark.system

SECONDS = 180
ECHO = """
import socket, threading
def echo(client):
    with client:
        while data := client.recv(65536):
            client.sendall(data)
server = socket.create_server((socket.gethostname(), 7))
open("/run/listens", "w").close()
while True:
    threading.Thread(target=echo, args=[server.accept()[0]]).start()
"""
SUITE = """
def test_fails(linux_host):
    host = linux_host()
    host.run("echo the state >/root/note")
    assert False
"""


@pytest.fixture(scope="module")
def host():
    with LinuxNetwork() as network:
        yield network.add_host()


def serve_echo(host):
    host.submit(["python", "-IS", "-c", ECHO])
    host.wait_until("test -e /run/listens")
    name, _, port = host.forward(7).partition(":")
    return name, int(port)


@pytest.fixture(scope="module")
def echo(host):
    return serve_echo(host)


def exchange(address, data):
    with socket.create_connection(address, SECONDS) as client, ThreadPoolExecutor() as threads:
        threads.submit(lambda: (client.sendall(data), client.shutdown(socket.SHUT_WR)))
        return client.makefile("rb").read()


def test_submitted_command_runs_beside_others(host):
    host.run("mkfifo /run/order")
    reader = host.submit("cat /run/order")
    assert not reader.done()
    host.run("echo hello >/run/order")
    assert reader.result(SECONDS).stdout == "hello\n"
    assert isinstance(host.submit("exit 3").exception(SECONDS), CommandFailed)
    assert isinstance(host.submit("sleep 600", timeout=0.1).exception(SECONDS), TimeoutError)


def test_endless_output_ends_with_the_limit(host, monkeypatch):
    monkeypatch.setattr(commands, "MAX_OUTPUT_BYTES", 1 << 20)
    with pytest.raises(UserError, match="its output exceeds the limit of 1 MiB; redirect it"):
        host.run("yes endless")
    host.wait_until("! pgrep -x yes")
    assert len(host.run("head -c 1M /dev/zero").stdout) == 1 << 20


def test_forwarded_connections_carry_all_data(echo):
    messages = [os.urandom(size) for size in (0, 1, 3_000_000)]
    with ThreadPoolExecutor() as threads:
        assert list(threads.map(lambda data: exchange(echo, data), messages)) == messages
    assert echo[0] == "127.0.0.1"


def test_client_that_does_not_read_delays_no_command(host, echo):
    with socket.create_connection(echo, 3) as client:
        with pytest.raises(TimeoutError):
            client.sendall(bytes(200 << 20))
        assert host.run("echo fine").stdout == "fine\n"


def test_connection_to_a_closed_port_ends_with_its_cause(pairvol_report, host, tmp_path):
    with socket.create_connection(("127.0.0.1", int(host.forward(9).partition(":")[2])), SECONDS) as client:
        assert client.recv(1) == b""
    assert "forward to port 9: nothing listens there" in pairvol_report.format_failure(lambda: tmp_path)


def test_other_user_is_refused(echo, require_root):
    script = f"exec 3<>/dev/tcp/{echo[0]}/{echo[1]}; echo hello >&3; head -n 1 <&3"
    outputs = [subprocess.run(["bash", "-c", script], user=user, capture_output=True).stdout for user in (0, 65534)]
    assert outputs == [b"hello\n", b""]


def test_power_cut_ends_commands_and_connections_but_not_the_forward(host, echo):
    sleeping = host.submit("sleep 600")
    with socket.create_connection(echo, SECONDS) as client:
        client.sendall(b"a")
        assert client.recv(1) == b"a"
        host.run("echo last words | systemd-cat -t agent")
        host.power_off()
        assert client.recv(1) == b""
    assert "powered off" in str(sleeping.exception(SECONDS))

    host.power_on()
    assert serve_echo(host) == echo and exchange(echo, b"again") == b"again"
    assert host.run("journalctl -q -t agent -o cat").stdout == "last words\n"


def test_shell_opens_at_the_prompt_of_the_debugger(tmp_path):
    (tmp_path / "test_suite.py").write_text(SUITE)
    keyboard, terminal = os.openpty()

    def type_and_expect(keys, pattern):
        os.write(keyboard, keys.encode())
        screen = ""
        while not re.search(pattern, screen):
            assert select.select([keyboard], [], [], SECONDS)[0], screen
            screen += os.read(keyboard, 4096).decode(errors="replace")

    streams = dict.fromkeys(("stdin", "stdout", "stderr"), terminal)
    command = ["setsid", "--ctty", sys.executable, "-m", "pytest", "--pdb"]
    with subprocess.Popen(command, cwd=tmp_path, env={**os.environ, "TERM": "dumb"}, **streams) as run:
        try:
            type_and_expect("", r"\(Pdb\) ")
            type_and_expect("print('status', host.shell())\r", "# $")
            type_and_expect("cat /root/note; tty\r", r"the state\s+/dev/pts/")
            type_and_expect("exit 5\r", r"status 5\s+.*\(Pdb\) ")
            type_and_expect("quit\r", "1 failed")
            run.wait(SECONDS)
        finally:
            run.kill()
            os.close(keyboard)
            os.close(terminal)
