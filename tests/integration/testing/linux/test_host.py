"""A Linux host: its commands, files, disks, power and cables. The tests share two hosts, to save boots."""

import hashlib
import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from pairvol.testing import CommandFailed, LinuxNetwork, UserError

pytestmark = pytest.mark.system

SILENCE = 124  # the status of timeout(1)
REFUSED = 1


@pytest.fixture(scope="module")
def network():
    with LinuxNetwork() as network:
        with ThreadPoolExecutor() as threads:  # the hosts must outlive these threads
            list(threads.map(network.add_host, ["alpha", "beta"]))
        yield network


@pytest.fixture
def host(network):
    return next(each for each in network.hosts if each.name == "alpha")


@pytest.fixture
def other(network):
    return next(each for each in network.hosts if each.name == "beta")


@pytest.fixture
def attach(host):
    """Attach disks for one test. Request this after the arrays, so that the host logs out while they run."""
    yield host.attach
    host.run("set +e; multipath -F; iscsiadm -m node --logout", check=False)


def connect(host, address, seconds=20):
    """Return 0, REFUSED or SILENCE for a TCP connection from the host."""
    script = f"exec 3<>/dev/tcp/{address.replace(':', '/')}"
    return host.run(["timeout", str(seconds), "bash", "-c", script], check=False).returncode


def test_command_runs_as_root_under_systemd(host):
    result = host.run("id -un; hostname; cat /proc/1/comm; pwd; echo warning >/dev/stderr")
    assert result.stdout.splitlines() == ["root", "alpha", "systemd", os.getcwd()]
    assert result.stderr == "warning\n"


def test_software_under_test_is_importable(host):
    assert host.run(["python", "-c", "import pairvol, sys; print(sys.prefix)"], cwd="/").stdout == f"{sys.prefix}\n"


def test_words_of_a_list_and_variables_stay_text(host):
    words = ["$(reboot)", "a b", "'\"", "*", "-n", "line\nbreak", "ü", ""]
    assert host.run(["printf", "%s|", *words]).stdout == "|".join(words) + "|"
    assert host.run('printf %s "$TEXT"', env={"TEXT": "$HOME `id`"}).stdout == "$HOME `id`"


def test_binary_input_and_output_arrive_whole(host):
    data = bytes(range(256)) * 2000
    assert host.run("cat", input=data, text=False).stdout == data
    assert host.run("cat").stdout == ""
    assert host.run("head -c 2", input="x" * 1_000_000).stdout == "xx"


def test_failure_names_the_host_the_status_and_the_output(host):
    with pytest.raises(CommandFailed, match=r"host alpha: .*: exit 1\nbefore\nreason$") as failure:
        host.run("echo before; echo reason >&2; false; echo after")
    assert isinstance(failure.value, subprocess.CalledProcessError)
    assert host.run("kill -TERM $$", check=False).returncode == -15
    missing = host.run(["no-such-program"], check=False)
    assert (missing.returncode, missing.stderr) == (127, "no-such-program: No such file or directory\n")
    with pytest.raises(CommandFailed, match=r"exit 126\n/missing: No such file or directory$"):
        host.run("ls", cwd="/missing")


def test_failure_of_a_script_in_a_list_is_readable(host):
    with pytest.raises(CommandFailed, match=r"host alpha: sh -c 'cd /; exit 3': exit 3$"):
        host.run(["sh", "-c", "\n  cd /\n  exit 3\n"])


def test_timeout_kills_the_command_and_its_children(host):
    with pytest.raises(TimeoutError, match=r"killed after 2 s\nstarted"):
        host.run("echo started; timeout 4711 sleep 4711 & trap '' TERM; sleep 4711", timeout=2)
    host.wait_until("! pgrep -f 'sleep [4]711'", timeout=20)


def test_background_process_survives_its_command(host):
    host.run("mkfifo /run/go; { read -r </run/go; echo more; touch /run/survived; } &")
    host.run("echo >/run/go")
    host.wait_until("test -e /run/survived")


def test_commands_of_two_threads_run_at_once(host):
    host.run("mkfifo /run/meeting")
    with ThreadPoolExecutor() as threads:
        reader = threads.submit(host.run, "cat /run/meeting")
        host.run("echo hello >/run/meeting")
    assert reader.result().stdout == "hello\n"


def test_wait_that_times_out_shows_the_last_result(host):
    with pytest.raises(TimeoutError, match=r"waited 2 s for .* exit 3\nnot yet"):
        host.wait_until("echo not yet; exit 3", timeout=2)


def test_files_and_directories_are_copied_in_and_out(host, tmp_path):
    data = os.urandom(3_000_000)
    (tmp_path / "a tree").mkdir()
    (tmp_path / "a tree/-data").write_bytes(data)
    (tmp_path / "a tree/-data").chmod(0o750)

    host.copy_in(tmp_path / "a tree", "/srv/tree")
    expected = f"750\n{hashlib.sha256(data).hexdigest()}  -\n"
    assert host.run("stat -c %a ./-data; sha256sum <./-data", cwd="/srv/tree").stdout == expected
    host.copy_out("/srv/tree/-data", tmp_path / "back")
    assert (tmp_path / "back").read_bytes() == data

    with pytest.raises(CommandFailed, match="No such file"):
        host.copy_out("/srv/missing", tmp_path)
    with pytest.raises(UserError, match="No such file"):
        host.copy_in(tmp_path / "missing", "/srv")


def test_copy_of_a_dot_copies_the_contents_of_the_directory(host, tmp_path, monkeypatch):
    (tmp_path / "tree").mkdir()
    monkeypatch.chdir(tmp_path / "tree")
    for name in "first", "second":
        (tmp_path / "tree" / name).write_text(name)

    host.copy_in(".", "/srv/dot")
    assert host.run("ls /srv/dot").stdout == "first\nsecond\n"
    host.copy_out("/srv/dot/.", tmp_path / "back")
    assert sorted(os.listdir(tmp_path / "back")) == ["first", "second"]
    host.copy_out("/srv/dot/", tmp_path)
    assert (tmp_path / "first").read_text() == "first"


def test_attach_uses_chap_and_finds_a_later_lun(iscsi_array_factory, host, attach):
    secret = "se$cret '123@456"
    array = iscsi_array_factory(chap=("user", secret))
    with pytest.raises(UserError, match="authorization failure"):
        attach(array.url)

    url = array.url.replace("//", f"//user%{secret}@")
    disk = attach(url)
    host.run(["dd", f"of={disk}", "conv=fsync"], input="hello")
    assert array.volume(0).read(0).startswith(b"hello")
    assert attach(url) == disk

    with pytest.raises(UserError, match="has no LUN 1 for this host") as missing:
        attach(url[:-1] + "1")
    assert secret not in str(missing.value)
    array.add_volume("8M")
    assert host.run(["blockdev", "--getsize64", attach(url[:-1] + "1")]).stdout == f"{8 << 20}\n"
    with pytest.raises(UserError, match="different volumes"):
        attach(url, url[:-1] + "1")


@pytest.mark.parametrize("ports", [1, 2])
def test_attach_returns_the_volume_that_the_url_names_now(iscsi_array_factory, host, attach, ports):
    array = iscsi_array_factory(ports=ports)
    old = array.add_volume("8M")
    urls = [f"{port.url[:-1]}{old.lun}" for port in array.ports]
    attach(*urls)
    array.remove_volume(old.lun)
    new = array.add_volume("16M", lun=old.lun)
    new.write(0, b"new".ljust(512))
    disk = attach(*urls)
    assert host.run(f"blockdev --getsize64 {disk}; head -c 3 {disk}").stdout == f"{16 << 20}\nnew"

    # Neither a growth nor a failed INQUIRY costs the host a disk that it uses.
    host.run(f"mkfs.ext4 -q {disk}; mount {disk} /mnt")
    array.resize("32M", lun=new.lun)
    with array.fail(on="inquiry"):
        assert attach(*urls) == disk
    assert attach(*urls) == disk
    assert host.run(f"touch /mnt/file; umount /mnt; blockdev --getsize64 {disk}").stdout == f"{32 << 20}\n"

    array.remove_volume(new.lun)
    with pytest.raises(UserError, match="has no LUN 1"):
        attach(*urls)


def test_each_port_has_its_own_address_with_the_standard_port(iscsi_array_factory, host, attach):
    array = iscsi_array_factory(ports=2)
    portals = [host.portal(port) for port in array.ports]
    addresses = [portal.removesuffix(":3260") for portal in portals]
    assert len(set(addresses)) == 2 and ":" not in "".join(addresses) and host.portal(array) == portals[0]

    def discover(address, *options):
        output = host.run(["iscsiadm", "-m", "discovery", "-t", "st", "-p", address, *options]).stdout
        return {line.partition(",")[0] for line in output.splitlines()[:2]}

    assert discover(array.address) == {port.address for port in array.ports}
    assert discover(addresses[1], "--login") == set(portals)
    host.wait_until("multipath -ll | grep -c 'active ready' | grep -x 2")  # as for a CSI driver
    assert attach(*(port.url for port in array.ports)).startswith("/dev/mapper/")
    assert host.run("iscsiadm -m session | wc -l").stdout == "2\n"

    host.cut(portals[0])
    assert connect(host, portals[0], seconds=1) == connect(host, array.address, seconds=1) == SILENCE
    host.restore()
    host.run(["iscsiadm", "-m", "node", "-T", array.iqn, "-p", addresses[0], "--logout"])


def test_attach_uses_a_session_at_the_usual_address(iscsi_array, host, attach):
    host.run(["iscsiadm", "-m", "discovery", "-t", "st", "-p", iscsi_array.address, "--login"])
    assert attach(iscsi_array.url).startswith("/dev/sd")
    assert host.run("iscsiadm -m session | wc -l").stdout == "1\n"


def test_attach_applies_multipath_settings_from_an_older_file(iscsi_array_factory, host, attach, tmp_path):
    (tmp_path / "multipath.conf").write_text("defaults {\n find_multipaths yes\n max_polling_interval 77\n}\n")
    os.utime(tmp_path / "multipath.conf", (0, 0))
    host.copy_in(tmp_path / "multipath.conf", "/etc")
    attach(*(port.url for port in iscsi_array_factory(ports=2).ports))
    assert "max_polling_interval 77" in host.run("multipathd show config").stdout


def test_setup_script_uses_the_addresses_of_the_sites(active_active_pair, host, attach):
    sites = active_active_pair.a, active_active_pair.b
    script = sites[0].pairvol("host", "add", host.initiator_name, "--volume", "data", "--script").stdout
    try:
        host.run(["sh"], input=script)
        sessions = host.run("test -b /dev/pairvol/data; iscsiadm -m session").stdout
        assert all(f"{host.portal(site)}," in sessions for site in sites), sessions
    finally:
        host.run("rm -f /etc/multipath/conf.d/*; multipathd reconfigure")
    assert (
        sites[0].address
        in sites[0].pairvol("host", "add", "iqn.2026-11.org.example:a", "--volume", "data", "--script").stdout
    )


def test_attach_that_times_out_names_the_url(iscsi_array, host, attach):
    with pytest.raises(TimeoutError, match=f"host alpha: no disk after 0.001 s: {iscsi_array.url}$"):
        attach(iscsi_array.url, timeout=0.001)


def test_cut_of_one_port_leaves_the_other_path_and_the_other_host(iscsi_array_factory, host, other, attach):
    array = iscsi_array_factory(ports=2)
    first, second = array.ports
    disk = attach(first.url, second.url)
    assert disk.startswith("/dev/mapper/")
    assert host.run(f"ls /sys/block/$(basename $(readlink {disk}))/slaves | wc -l").stdout == "2\n"

    host.cut(first)
    assert connect(host, first.address, seconds=1) == SILENCE
    assert connect(host, second.address) == connect(other, first.address) == 0
    host.restore(first.url)
    assert connect(host, first.address) == 0


def test_cut_between_hosts_is_silent_in_both_directions(host, other):
    assert connect(host, "beta:9") == REFUSED
    host.cut(other)
    assert connect(host, "beta:9", seconds=1) == connect(other, f"{host.address}:9", seconds=1) == SILENCE
    other.restore()
    assert connect(host, "beta:9") == REFUSED


def test_host_reaches_no_server_but_open_fixtures_and_allowed_ones(iscsi_array_factory, host, other):
    array = iscsi_array_factory()
    assert connect(host, array.address) == 0
    array.close()

    port = int(array.address.rpartition(":")[2])
    with socket.create_server(("127.0.0.1", port)) as server:  # the host still has its route to this port
        server.setblocking(False)
        assert connect(host, array.address, seconds=1) == SILENCE
        assert connect(host, f"10.0.2.2:{port}", seconds=1) == SILENCE  # the uplink's name for loopback
        other.allow(array.address)
        assert connect(host, array.address, seconds=1) == SILENCE
        with pytest.raises(BlockingIOError):
            server.accept()
        assert connect(other, array.address) == 0
        server.accept()[0].close()


def test_host_cannot_change_the_files_of_the_machine(host, tmp_path):
    file = tmp_path / "file"
    file.write_text("old")
    host.run(f"mount -t hostfs -o X-mount.mkdir,hostfs={tmp_path} none /run/machine; grep old /run/machine/file")
    for change in "echo new >file", "truncate -s 0 file", "rm file", "mv file moved", "touch other", "mkdir folder":
        assert "Permission denied" in host.run(change, cwd="/run/machine", check=False).stderr
    host.run("echo new >README.md; grep -x new README.md")
    assert os.listdir(tmp_path) == ["file"] and file.read_text() == "old"
    assert os.path.getsize("README.md") > len("new\n")


def test_report_has_a_shared_hosts_commands_and_kernel_messages(pairvol_report, iscsi_array, host, attach, tmp_path):
    disk = attach(iscsi_array.url)
    iscsi_array.fail(on="read", lba=4000)
    host.run(f"dd if={disk} skip=4000 count=1 iflag=direct", check=False)
    report = pairvol_report.format_failure(lambda: tmp_path)
    parts = "[alpha] $ dd if=", "MEDIUM ERROR", "[alpha] kernel: critical medium error", "open-iscsi="
    assert all(part in report for part in parts), report
    assert sorted(parts, key=report.index) == list(parts), report


def test_frozen_host_is_silent_until_it_is_thawed(host, other):
    assert connect(host, "beta:9") == REFUSED
    other.freeze()
    assert connect(host, "beta:9", seconds=1) == SILENCE
    with pytest.raises(UserError, match="host beta is frozen; call thaw"):
        other.run("true")
    other.thaw()
    assert connect(host, "beta:9") == REFUSED


def test_power_cycle_keeps_own_files_and_loses_unflushed_writes(iscsi_array, other):
    disk = other.attach(iscsi_array.url)
    other.run(f"echo kept >/etc/note; exec 3>{disk}; echo lost >&3; sleep 4711 &")  # the last close would flush
    other.power_off()
    assert not other.is_running
    with pytest.raises(UserError, match="host beta is powered off; call power_on"):
        other.run("true")

    other.power_on()
    assert other.run("cat /etc/note").stdout == "kept\n"
    assert other.run(["head", "-c", 4, other.attach(iscsi_array.url)]).stdout == "\0\0\0\0"


def test_host_that_crashes_ends_its_command_with_the_panic(other):
    with pytest.raises(UserError, match=r"host beta has stopped by itself.*Kernel panic"):
        other.run("echo c >/proc/sysrq-trigger")
    assert not other.is_running


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda network, host: network.add_host("alpha"), "exists already"),
        (lambda network, host: network.add_host("a b"), "is no host name"),
        (lambda network, host: network.add_host(memory="1M"), "at least 128MiB"),
        (lambda network, host: network.add_host(memory="128M", kernel="debian"), "at least 256MiB"),
        (lambda network, host: network.add_host(kernel="debain"), "there is no file .*; give user-mode, debian"),
        (lambda network, host: network.add_host(kernel="README.md"), "is no bzImage"),
        (lambda network, host: network.add_host(shared=["README.md"]), "is no directory"),
        (lambda network, host: network.add_host(shared="/etc"), "needs its own"),
        (lambda network, host: network.add_host(shared="/var/tmp"), "needs its own"),
        (lambda network, host: network.add_host(shared=""), "give the paths"),
        (lambda network, host: network.add_host(shared=None), "give the paths"),
        (lambda network, host: network.add_host(kernel=None), "give user-mode, debian"),
        (lambda network, host: host.forward(0), "from 1 to 65535"),
        (lambda network, host: host.run("true", env={"A": 1}), "variable A is no string"),
        (lambda network, host: host.run([]), "empty list"),
        (lambda network, host: host.run("echo \0"), "NUL"),
        (lambda network, host: host.attach(), "one URL or several"),
        (lambda network, host: host.attach("iscsi://127.0.0.1:1"), "target and LUN are required"),
        (lambda network, host: host.cut(host), "has no way to alpha"),
        (lambda network, host: host.cut("127.0.0.1:1"), "has no way to 127.0.0.1:1"),
        (lambda network, host: host.allow("[::1]:1"), "no IPv4 address"),
    ],
)
def test_invalid_argument_is_explained(call, message, network, host):
    with pytest.raises(UserError, match=message):
        call(network, host)
