"""The root file system of a Linux host."""

import os

import pytest

from target.cli.main import main
from target.testing.linux.fetch import CLUSTER_PACKAGES
from target.testing.linux.network import LinuxNetwork

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def host():
    with LinuxNetwork() as network:
        yield network.add_host(packages=CLUSTER_PACKAGES)


def test_packages_are_configured_but_not_started(host):
    assert host.run("stat -c %U /var/lib/pacemaker/cib").stdout == "hacluster\n"
    assert host.run("dpkg --audit; systemctl --failed --quiet").stdout == ""
    assert host.run("systemctl is-active corosync multipathd", check=False).stdout.split() == ["inactive"] * 2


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
