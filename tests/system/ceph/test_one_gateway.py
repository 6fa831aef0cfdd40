"""An RBD image served by one gateway: features, startup errors, and behaviour when Ceph fails."""

import asyncio
import base64
import os
import signal
import struct
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from initiator_shim.named_commands import build_command
from storage_model.pair.states import PairState
from storage_model.protocol.pair_cdb import PairOption, PairOut
from storage_model.volume import InTransition
from target.ceph import membership
from target.ceph.connection import ImageName
from target.ceph.gateway import Gateway
from target.ceph.rbd_image import RbdImage
from target.ceph.rbd_volume import RbdVolume
from target.ceph.record import GatewayMember
from target.testing.harness.processes import free_port
from target.testing.harness.waiting import wait_until
from target.volumes.network.network_volume import DoneCallback
from tests.campaigns.libiscsi.kinds import Kind
from tests.campaigns.libiscsi.suite_run import Tool, list_tests, run_kind
from tests.support.cdbs import TEST_UNIT_READY
from tests.support.cli import cli
from tests.support.config_sections import PairSpec
from tests.support.disk_user import GOOD, NO_MEDIUM, NO_SPACE, SECONDS, TRY_AGAIN, result_of
from tests.support.durable_changes import CHANGES
from tests.support.hand_written_sites import HandWrittenSites
from tests.support.management import manage
from tests.system.ceph.gateways import Gateways
from tests.system.ceph.small_ceph import OSDS

pytestmark = [pytest.mark.slow, pytest.mark.suite("ceph")]
X = b"x" * 4096
Y = b"y" * 4096
OBJECT = 8192
"""Number of 512-byte blocks in a 4 MiB RADOS object."""


def refusal(*arguments: str) -> str:
    """Start an array that must exit with status 2, and return its one-line error."""
    done = subprocess.run(
        [sys.executable, "-m", "target", "serve", *arguments], capture_output=True, text=True, timeout=SECONDS
    )
    assert (done.returncode, done.stderr.count("\n")) == (2, 1), done.stderr
    return done.stderr


async def served_here(gateways: Gateways) -> RbdVolume:
    """Open the image through an in-process gateway."""
    return (await Gateway.open(gateways.name, GatewayMember("1", [1], {}), 512, is_exclusive=False)).volume


async def test_libiscsi_results_match_those_of_a_file_volume(
    gateways: Gateways, tmp_path: Path, require_tool: Callable[[str], str]
) -> None:
    """Omits SANITIZE, which takes minutes; ``scripts/verify libiscsi --volume`` covers it."""
    tool = require_tool("iscsi-test-cu")
    tests = [test for test in await list_tests(tool) if not test.startswith("Sanitize.")]
    kinds = Kind("file", "64MiB", "thin.img"), Kind("rbd", gateways.volume)
    file, image = await asyncio.gather(*(run_kind(Tool(tool), kind, tests, tmp_path) for kind in kinds))
    assert image.faults == [] and len(image.results) == len(tests)
    assert {
        test: result for test, result in image.results.items() if result.outcome != file.results[test].outcome
    } == {}


@pytest.mark.suite("hosts")
async def test_writes_unmap_and_resize_are_reflected_in_data_and_extents(gateways: Gateways) -> None:
    host = await gateways.start(1)
    assert await host.write(OBJECT - 8, X + Y) == await host.unmap(OBJECT + 1, 1) == GOOD
    written = X + Y[:512] + bytes(512) + Y[1024:]
    assert await host.read(OBJECT - 8, 16) == written == gateways.content()[(OBJECT - 8) * 512 :][:8192]
    assert await host.extents(OBJECT) == [(OBJECT, 8, True), (OBJECT + 8, 15 * OBJECT - 8, False)]
    gateways.ceph.run("rbd", "resize", "--size", "1T", gateways.image)
    await wait_until(lambda: "has grown" in gateways.arrays[1].log, within=SECONDS, what="the growth")
    assert result_of(await host.session.execute(0, TEST_UNIT_READY)) == (6, 0x2A09)
    assert await host.blocks() == 1 << 31 and await host.write((1 << 31) - 8, X) == GOOD
    assert await host.extents(2 * OBJECT) == [(2 * OBJECT, 4097 * OBJECT, False)]  # as far as one query goes


@pytest.mark.suite("hosts")
async def test_change_without_a_flush_is_in_ceph_before_good(gateways: Gateways) -> None:
    host = await gateways.start(1)
    for command, expected in CHANGES:
        assert await host.execute(command.cdb, command.data_out) == GOOD
        gateways.arrays[1].process.send_signal(signal.SIGSTOP)  # so that it cannot write anything back
        assert gateways.content()[: len(expected)] == expected
        gateways.arrays[1].process.send_signal(signal.SIGCONT)


async def test_crash_keeps_serial_and_keys_and_rolls_back_a_torn_write(gateways: Gateways, tmp_path: Path) -> None:
    host = await gateways.start(1)
    serial = await host.serial()
    assert await host.reserve_out(0, 0, 7) == await host.write(0, Y + X) == GOOD
    await gateways.arrays[1].process.kill()
    (tmp_path / "note").write_bytes(bytes(8) + X + X)  # undo record of a torn write from X + X to Y + Y
    gateways.ceph.run("rados", "-p", "rbd", "put", f"{gateways.record}.undo", tmp_path / "note")
    host = await gateways.start(1)
    assert (await host.serial(), await host.keys(), await host.read(0, 16)) == (serial, [7], X + X)


async def test_unusable_image_gives_one_line_error_and_is_not_written(gateways: Gateways, tmp_path: Path) -> None:
    ceph = gateways.ceph
    volume = gateways.volume

    def refused(volume: str = "", tag: int = 1) -> str:
        return refusal(*gateways.words(tag, volume))

    def with_conf(old: str, new: str) -> str:
        (tmp_path / "other.conf").write_text(ceph.conf.read_text().replace(old, new))
        return f"rbd={gateways.image},ceph-conf={tmp_path}/other.conf"

    assert "no such image" in refused(volume.replace("disk-", "dusk-"))
    assert "there is no pool rdb" in refused(volume.replace("rbd/", "rdb/"))
    assert "cannot be read" in refused(volume + ".old")
    ceph.run("ceph", "auth", "get-or-create", "client.guest", "mon", "profile rbd", "-o", tmp_path / "keyring")
    ceph.run("ceph-authtool", tmp_path / "keyring", "--gen-key", "--name", "client.admin")
    other_keys = with_conf(str(ceph.keyring), f"{tmp_path}/keyring")
    assert "does not accept the key of client.admin" in refused(other_keys)
    assert "osd 'profile rbd pool=rbd'" in refused(other_keys + ",ceph-user=guest")
    unknown_type = base64.b64encode(struct.pack("<H8xH32x", 99, 32)).decode()  # as aes256k is to librados 16
    (tmp_path / "keyring").write_text(f"[client.admin]\nkey = {unknown_type}\n")
    assert "cannot parse the keyring of client.admin; if the key is of type aes256k" in refused(other_keys)
    assert "no response from any Ceph monitor" in refused(
        with_conf("mon_host =", f"mon_host = [v2:127.0.0.1:{free_port()}] #")
    )
    other_client = RbdImage(ImageName(gateways.image, str(ceph.conf)))
    await other_client.open()
    await other_client.lock()
    assert f"in use by a client at {other_client.client}" in refused()
    await other_client.close()
    await gateways.start(1)
    assert "through portal group 1; use another tag here" in refused()
    assert "set block=512" in refused(volume + ",block=4096", 2)
    assert "write_protected = false" in refused(volume + ",write-protected", 2)
    await gateways.arrays[1].end_by(signal.SIGTERM)
    ceph.run("rbd", "resize", "--allow-shrink", "--size", "32M", gateways.image)
    assert f"was served with {64 << 20}" in refused()
    ceph.run("rbd", "config", "image", "set", gateways.image, "rbd_cache", "true")
    assert "rbd_cache = true is unsafe" in refused()
    ceph.run("rbd", "config", "image", "remove", gateways.image, "rbd_cache")
    ceph.run("rbd", "config", "image", "set", gateways.image, "rbd_persistent_cache_mode", "ssd")
    assert "rbd_persistent_cache_mode = ssd is unsafe" in refused()
    assert ceph.run("rbd", "diff", gateways.image) == ""


async def test_full_cluster_rejects_only_writes_that_allocate(gateways: Gateways) -> None:
    host = await gateways.start(1)
    fresh = iter(range(OBJECT, 16 * OBJECT, 8))

    def set_limits(ratio: float) -> None:
        for limit in ("nearfull", "backfillfull", "full"):
            gateways.ceph.run("ceph", "osd", f"set-{limit}-ratio", ratio)

    async def ends_with(end: object) -> bool:
        return await host.write(next(fresh), X) == end

    assert await host.write(0, X) == GOOD
    set_limits(0.00001)
    try:
        await wait_until(lambda: ends_with(NO_SPACE), within=SECONDS, what="a full cluster")
        assert await host.write(0, Y) == await host.reserve_out(0, 0, 7) == GOOD
        assert await host.read(0, 8) == Y
    finally:
        set_limits(0.95)
    await wait_until(lambda: ends_with(GOOD), within=SECONDS, what="space")


async def test_stalled_ceph_gives_retryable_error_and_spares_other_volumes(gateways: Gateways) -> None:
    host = await gateways.start(1, "--volume", "1M")
    stopping = Gateways(gateways.ceph, gateways.directory)
    await stopping.start(2)
    try:
        for number in OSDS:
            gateways.ceph.signal_osd(number, signal.SIGSTOP)
        waiting = asyncio.create_task(host.write(0, X))
        assert (await host.session.execute(1, *build_command("INQUIRY", read=36))).status == GOOD and not waiting.done()
        async with asyncio.timeout(29):  # Linux aborts a command after 30 s
            await stopping.arrays[2].end_by(signal.SIGTERM)
            assert await waiting == TRY_AGAIN
    finally:
        await stopping.stop()
        gateways.ceph.repair()
    assert await host.write(0, Y) == GOOD and await host.read(0, 8) == Y
    assert "Ceph is responding again" in gateways.arrays[1].log


async def test_removed_image_fails_permanently(gateways: Gateways) -> None:
    host = await gateways.start(1)
    ceph = gateways.ceph
    gateways.send(1, signal.SIGSTOP)
    ceph.run("ceph", "osd", "blocklist", "add", ceph.run("rbd", "lock", "ls", gateways.image).split()[-1])
    ceph.run("rbd", "trash", "mv", gateways.image)
    ceph.run("rbd", "create", "--size", "64M", gateways.image)
    gateways.send(1, signal.SIGCONT)
    await host.until(NO_MEDIUM)
    assert await host.write(0, X) == NO_MEDIUM and "the image was replaced" in gateways.arrays[1].log
    stop = build_command("START STOP UNIT", start=False).cdb
    assert await host.execute(stop) == NO_MEDIUM, "STOP must fail if it cannot reach other gateways"


async def test_atomic_write_fails_if_rolled_back_while_in_flight(
    gateways: Gateways, monkeypatch: pytest.MonkeyPatch
) -> None:
    volume = await served_here(gateways)
    begin = volume.image.submit

    def moved_there_and_back(command: str, first: int | bytes, second: int, done: DoneCallback) -> None:
        begin(command, first, second, done)
        if (first, second) == (X, 0):
            volume.close_gate()

    monkeypatch.setattr(volume.image, "submit", moved_there_and_back)
    try:
        with pytest.raises(InTransition):
            await volume.write_atomic(0, X)
    finally:
        await volume.close()
    assert not gateways.content().strip(b"\0")


async def test_reads_after_a_pause_wait_for_the_next_heartbeat(
    gateways: Gateways, monkeypatch: pytest.MonkeyPatch
) -> None:
    """librbd can serve reads of holes from its object map, which Ceph's blocklist does not prevent."""
    volume = await served_here(gateways)
    now = membership._now
    try:
        assert not volume.is_stalled
        monkeypatch.setattr(membership, "_now", lambda: now() + membership.MEMBER_TIMEOUT_SECONDS)
        assert not volume.submit_reads([(0, 512)], print) and volume.is_stalled
        assert await volume.read(0, 512) == bytes(512)
    finally:
        await volume.close()


async def test_last_request_of_a_burst_completes(gateways: Gateways) -> None:
    """Completions are batched, and no later request arrives to flush the last batch."""
    host = await gateways.start(1)
    for count in range(1, 64, 3):
        blocks = [bytes((count, at)) * 256 for at in range(count)]
        assert set(await asyncio.gather(*(host.write(at * 2048, data) for at, data in enumerate(blocks)))) == {GOOD}
        assert await asyncio.gather(*(host.read(at * 2048) for at in range(count))) == blocks


@pytest.mark.parametrize("sites", ["b", "ab"])
async def test_rbd_pair_survives_resync_and_takeover(sites: str, gateways: Gateways, tmp_path: Path) -> None:
    images = {"a": Gateways(gateways.ceph, tmp_path), "b": gateways}
    backends = {site: {"rbd": images[site].image, "ceph_conf": gateways.ceph.conf} for site in sites}
    arrays = HandWrittenSites(tmp_path, [PairSpec("data", "64MiB", backends=backends)])
    data = os.urandom(1 << 16)

    async def content() -> bytes:
        """Export the image in a thread, because this event loop also relays the replication link."""
        return (await asyncio.to_thread(gateways.content)).rstrip(b"\0")

    await arrays.start()
    try:
        a = arrays.a
        b = arrays.b
        await a.write(0, 0, data)
        await b.write(0, 4 * OBJECT, X)  # the initial copy must erase this
        await a.control(0, PairOut.CREATE, PairOption.OVERWRITE)
        await arrays.mirroring()
        await a.control(0, PairOut.SPLIT)
        await a.write(0, 128, data)
        assert await content() == data.rstrip(b"\0")
        await a.control(0, PairOut.RESYNC)
        await b.until(0, PairState.PAIR, SECONDS)
        await a.write(0, 256, X)
        await a.kill()
        await b.until(0, PairState.PSUE)
        assert (await cli(b.port, "cci", "horctakeover", "data", "--force", "--yes-i-know", "data"))[0] == 2
        assert await content() == data + data + X
        assert "belongs to array 30096" in await asyncio.to_thread(refusal, *gateways.words(2))
    finally:
        await arrays.stop()


async def test_volume_add_takes_the_size_of_the_image(gateways: Gateways, tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, []) as arrays:
        await wait_until(lambda: "is up" in arrays.a.log and "is up" in arrays.b.log, what="the link")
        options: dict[str, Any] = {"rbd": gateways.image, "ceph_conf": str(gateways.ceph.conf)}
        added = await manage(arrays.a.state, "volume add", name="db", mode="active/passive", **options)
        assert (added["size"], added["warning"]) == ("64MiB", "")
        assert (await arrays.a.write(0, 0, X)).status == 0
        assert (await asyncio.to_thread(gateways.content)).rstrip(b"\0") == X
