"""The user at the other end of a TCP connection."""

import os
import socket
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from storage_model.process import local_users
from storage_model.process.local_users import find_tcp_user, is_own_or_shim_user
from tests.support.other_user import OTHER_USER, connecting_as


def accept(listener):
    """Return the next connection, and an object that describes it as a transport does."""
    connection, peer = listener.accept()
    return connection, SimpleNamespace(get_extra_info={"peername": peer, "sockname": connection.getsockname()}.get)


def listen(host="127.0.0.1"):
    return socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET)


@pytest.mark.parametrize(
    ("host", "destination"),
    [("127.0.0.1", "127.0.0.1"), ("127.0.0.9", "127.0.0.9"), ("::1", "::1"), ("127.0.0.1", "::ffff:127.0.0.1")],
)
def test_own_user_is_found_until_its_socket_is_closed(host, destination):
    with listen(host) as listener, socket.create_connection((destination, listener.getsockname()[1])) as client:
        connection, transport = accept(listener)
        with connection:
            assert find_tcp_user(transport) == os.geteuid()
            client.shutdown(socket.SHUT_WR)
            assert find_tcp_user(transport) == os.geteuid()
            client.close()
            assert find_tcp_user(transport) is None  # and not root


def test_listener_at_the_port_of_a_vanished_client_is_not_its_user():
    with listen() as listener:
        ends = {"peername": listener.getsockname(), "sockname": ("127.0.0.1", 3260)}
        assert find_tcp_user(SimpleNamespace(get_extra_info=ends.get)) is None


def test_other_user_is_found_also_if_its_socket_is_bound_to_the_interface(require_root):
    with listen() as listener, socket.socket() as client, connecting_as():
        client.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
        client.connect(listener.getsockname())
        connection, transport = accept(listener)
        with connection:
            assert find_tcp_user(transport) == OTHER_USER


def test_client_in_a_user_namespace_has_its_outer_user(require_root, require_tool):
    with listen() as listener:
        program = f"import socket; socket.create_connection({listener.getsockname()}).recv(1)"
        command = [require_tool("unshare"), f"--map-user={OTHER_USER}", sys.executable, "-c", program]
        with subprocess.Popen(command):
            listener.settimeout(30)
            connection, transport = accept(listener)
            with connection:
                assert find_tcp_user(transport) == 0


def test_user_of_the_shims_service_is_trusted_only_while_it_runs(require_root, tmp_path, monkeypatch):
    monkeypatch.setattr(local_users, "SHIM_RUNTIME_DIRECTORY", directory := tmp_path / "shim")
    assert is_own_or_shim_user(0) and not is_own_or_shim_user(OTHER_USER)
    directory.mkdir()
    os.chown(directory, OTHER_USER, OTHER_USER)
    assert is_own_or_shim_user(OTHER_USER)
    assert not is_own_or_shim_user(OTHER_USER + 1) and not is_own_or_shim_user(None)


@pytest.mark.parametrize(("user", "expected"), [(65534, "None"), (1000, "1000")])
def test_overflow_id_of_a_user_namespace_is_an_unknown_user(require_root, user, expected):
    """All unmapped users have that ID there, so the own user cannot be told from them."""
    program = """
import socket, types
from storage_model.process.local_users import find_tcp_user
with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()):
    connection, peer = listener.accept()
    ends = {"peername": peer, "sockname": connection.getsockname()}
    print(find_tcp_user(types.SimpleNamespace(get_extra_info=ends.get)))
"""
    command = ["unshare", f"--map-user={user}", sys.executable, "-c", program]
    assert subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip() == expected


def test_nobody_is_a_known_user_outside_a_user_namespace(require_root):
    with listen() as listener, socket.socket() as client, connecting_as(65534):
        client.connect(listener.getsockname())
        connection, transport = accept(listener)
        with connection:
            assert find_tcp_user(transport) == 65534


def test_nobody_is_a_known_user_if_proc_sys_is_hidden(require_root, monkeypatch):
    """A service with ProcSubset=pid is still in the initial user namespace."""
    monkeypatch.setattr(local_users, "Path", lambda path: Path(path.replace("/proc/sys/", "/proc/hidden/")))
    test_nobody_is_a_known_user_outside_a_user_namespace(require_root)
