"""Linux hosts with each kernel and each suite that pairvol can choose. Emulation makes them slow."""

import os
import shutil
import socket
from dataclasses import replace

import pytest

from pairvol.testing import LinuxNetwork, UserError
from target.testing.linux.fetch import fetch_guest
from target.testing.linux.fetch_kernel import fetch_kernel
from target.testing.linux.qemu import _read_module

pytestmark = [pytest.mark.system, pytest.mark.suite("linux", "hosts")]

SECONDS = 600


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    return tmp_path_factory.mktemp("shared")


@pytest.fixture(scope="module")
def debian():
    return fetch_kernel("debian", fetch_guest(), print)


@pytest.fixture(scope="module")
def host(shared):
    with LinuxNetwork() as network:
        yield network.add_host(kernel="debian", shared=[shared])


def test_debians_kernel_has_what_user_mode_linux_lacks(host):
    host.run("modprobe --all null_blk nvme-tcp; test -b /dev/nullb0; grep -q ^CONFIG_SMP=y /boot/config-$(uname -r)")
    assert host.run("nproc; systemctl --failed --quiet").stdout == "2\n"


def test_write_survives_the_loss_of_the_primary_under_the_alua_handler(active_active_pair, host):
    pair = active_active_pair
    disk = host.attach(*pair.urls, timeout=SECONDS)
    assert host.run("cat /sys/block/sd?/device/dh_state").stdout == "alua\nalua\n"
    host.run(f"echo before | dd of={disk} bs=4k conv=sync oflag=direct")

    pair.a.kill()
    pair.wait_for_failover()
    host.run(f"echo after | dd of={disk} bs=4k seek=1 conv=sync oflag=direct")
    assert host.run(f"dd if={disk} bs=8k count=1 iflag=direct | tr -d '\\0'").stdout == "before\nafter\n"
    host.run("multipath -F; iscsiadm -m node --logout", check=False)


def test_files_are_current_and_only_shared_ones_can_be_written(host, shared, tmp_path):
    for text in "short", "much longer":
        (tmp_path / "file").write_text(text)
        assert host.run(["cat", tmp_path / "file"]).stdout == text

    host.run(f"echo kept >{shared}/result; mount -t virtiofs -o X-mount.mkdir live /run/everything")
    assert "Permission denied" in host.run(f"echo new >/run/everything{tmp_path}/file", check=False).stderr
    assert (shared / "result").read_text() == "kept\n"

    data = os.urandom(300_000)
    host.run("cat >/root/data", input=data)
    host.copy_out("/root/data", tmp_path)
    assert (tmp_path / "data").read_bytes() == host.run("cat /root/data", text=False).stdout == data


def test_forward_reaches_a_service(host):
    host.submit("systemd-socket-activate --listen 7 --accept --inetd cat")
    host.wait_until("ss -Hltn sport = 7 | grep .")
    with socket.create_connection(("127.0.0.1", int(host.forward(7).partition(":")[2])), SECONDS) as client:
        client.sendall(b"a")
        assert client.recv(1) == b"a"


def test_host_keeps_its_files_through_a_freeze_and_a_power_cut_and_reports_a_panic(host):
    host.run("echo kept >/etc/note")
    host.freeze()
    host.thaw()
    host.power_off()
    host.power_on()
    assert host.run("cat /etc/note").stdout == "kept\n"
    with pytest.raises(UserError, match=r"has stopped by itself.*Kernel panic"):
        host.run("echo c >/proc/sysrq-trigger")


def test_trial_boot_fails_if_qemu_ends_or_hangs(debian):
    assert debian.can_boot("tcg", SECONDS)
    assert not replace(debian, image=debian.config).can_boot("tcg") and not debian.can_boot("tcg", 0.1)


@pytest.fixture
def build(debian, tmp_path):
    """Debian's kernel with its boot modules and null_blk, in the layout that make leaves."""
    (tmp_path / "arch/x86/boot").mkdir(parents=True)
    shutil.copy(debian.image, tmp_path / "arch/x86/boot/bzImage")
    for file in debian.modules.glob("modules.builtin*"):
        shutil.copy(file, tmp_path)

    modules = [*debian.list_drivers(), *debian.modules.rglob("null_blk.ko*"), *debian.modules.rglob("configfs.ko*")]
    names = [f"drivers/{module.name.partition('.')[0]}" for module in modules]
    (tmp_path / "drivers").mkdir()
    for name, module in zip(names, modules, strict=True):
        (tmp_path / f"{name}.ko").write_bytes(_read_module(module))
    (tmp_path / "modules.order").write_text("".join(f"{name}.o\n" for name in names))
    return tmp_path


def test_own_build_boots_with_its_modules(build, linux_host):
    host = linux_host(kernel=build)
    assert host.run("modprobe null_blk; readlink $(modinfo -n null_blk)").stdout == f"{build}/drivers/null_blk.ko\n"


def test_build_without_a_needed_driver_is_refused(build, linux_host):
    order = build / "modules.order"
    order.write_text(order.read_text().replace("drivers/overlay.o\n", ""))
    with pytest.raises(UserError, match="lacks CONFIG_OVERLAY_FS; build it with these options"):
        linux_host(kernel=build / "arch/x86/boot/bzImage")


@pytest.mark.parametrize(
    ("suite", "kernel", "nodes"), [("trixie", "user-mode", 3), ("testing", "user-mode", 2), ("trixie", "debian", 2)]
)
def test_service_survives_a_site_loss(linux_cluster, monkeypatch, suite, kernel, nodes):
    monkeypatch.setenv("PAIRVOL_DEBIAN_SUITE", suite)
    cluster = linux_cluster(files="/srv/shop", kernel=kernel, nodes=nodes)
    owner, standby = cluster.owner, cluster.standby
    owner.run("echo order 1 >/srv/shop/orders; sync /srv/shop/orders")

    lost = [node for node in cluster.nodes if node.site is owner.site]
    for node in lost:
        node.power_off()
    owner.site.kill()

    cluster.sites.wait_until(lambda: cluster.sites.owner_site is standby.site, SECONDS)
    assert cluster.owner.wait_until("cat /srv/shop/orders", SECONDS).stdout == "order 1\n"
    if kernel == "user-mode":
        cluster.repair(SECONDS)
        assert len(cluster.run("true")) == nodes


def test_debians_kernel_of_testing_boots(linux_host, monkeypatch):
    monkeypatch.setenv("PAIRVOL_DEBIAN_SUITE", "testing")
    assert linux_host(kernel="debian").run("systemctl --failed --quiet; nproc").stdout == "2\n"
