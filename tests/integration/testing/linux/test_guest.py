"""The root file system of a Linux host."""

import os

import pytest

from pairvol.testing import CommandFailed
from target.cli.main import main
from target.testing.linux.fetch import CLUSTER_PACKAGES, fetch_guest
from target.testing.linux.network import LinuxNetwork

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def host():
    with LinuxNetwork() as network:
        yield network.add_host(packages=CLUSTER_PACKAGES)


def test_packages_are_configured_but_not_started(host):
    assert host.run("stat -c %U /var/lib/pacemaker/cib").stdout == "hacluster\n"
    assert host.run("dpkg --audit; systemctl --failed --quiet").stdout == ""
    assert host.run("systemctl is-active corosync multipathd", check=False).stdout.split() == ["inactive", "active"]


def test_host_has_loop_devices_and_its_kernels_configuration(host):
    host.run("truncate --size=8M /root/image; mkfs.ext4 -q /root/image; mount -o loop /root/image /mnt; umount /mnt")
    host.run("zgrep ^CONFIG_BLK_DEV_SD= /proc/config.gz")


def test_omitted_units_would_change_nothing(host):
    masked = set(host.run("find /run/systemd/system -type f -empty -printf '%f\\n'").stdout.split())
    harmless = masked - {"tmp.mount", "systemd-tmpfiles-clean.timer"}
    state = "cut -d ' ' -f 1 /proc/modules; ls /dev /run; cat /proc/mounts"
    before = host.run(state).stdout

    host.run(["rm", *harmless], cwd="/run/systemd/system")
    host.run(f"systemctl daemon-reload; systemctl start {' '.join(harmless)}; systemctl stop 'getty@*'")
    assert set(host.run(state).stdout.splitlines()) - set(before.splitlines()) <= {"agetty.reload", "e2scrub"}
    assert len(harmless) == 4


def test_program_that_does_not_fit_the_hosts_libraries_leads_to_packages(host):
    assert "packages=" in host.run(["perl", "-MOnly::On::The::Machine"], check=False).stderr
    assert host.run("echo version mismatch >&2").stderr == "version mismatch\n"
    assert host.run("ls /missing", check=False).stderr.count("\n") == 1
    with pytest.raises(CommandFailed, match=r"not found\n.*packages="):
        host.run("absent-program")


def test_no_file_of_the_cache_is_much_longer_than_its_data():
    for image in fetch_guest(CLUSTER_PACKAGES).images:
        assert image.stat().st_size < 1.5 * image.stat().st_blocks * 512


def test_units_and_rules_are_the_guests_own(host):
    host.run("dpkg --search /usr/lib/systemd/system/*.service /usr/lib/udev/rules.d/*")


def test_scripts_of_the_guest_and_of_the_machine_keep_their_python(host):
    assert host.run("crm --version").stdout.startswith("crm ")
    assert host.run("readlink -f /usr/bin/python3").stdout.strip() == os.path.realpath("/usr/bin/python3")


def test_service_without_home_and_tmp_runs_pairvol(host):
    unit = "systemd-run --wait --pipe --property=DynamicUser=yes --property=ProtectHome=yes"
    assert host.run(f"{unit} /usr/local/bin/pairvol --version").stdout.startswith("pairvol ")


def test_fetch_command_prints_versions_that_are_installed(host, capsys):
    assert main(["guest", "fetch", "--cluster"]) == 0
    pins = dict(word.split("=") for word in capsys.readouterr().out.split()[2:])
    assert host.run("dpkg-query --show --showformat='${Version}' pacemaker").stdout == pins["pacemaker"]
