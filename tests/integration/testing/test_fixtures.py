"""``pairvol.testing``, the API for the test suites of other projects."""

import json
import os
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest
from pyscsi.pyscsi.scsi import SCSI

from initiator_shim.device import ReservationConflict
from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.pyscsi_commands import Reserve6
from pairvol.testing import IscsiArray, running_witness, start_array
from storage_model.errors import UserError
from tests.support.cdbs import TEST_UNIT_READY, read_cdb

pytestmark = pytest.mark.sample("none")


@pytest.fixture
def array() -> Iterator[IscsiArray]:
    with closing(start_array(["64MiB", "64MiB,block=4096"])) as array:
        yield array


@pytest.mark.sample("all")
def test_array_serves_the_requested_volumes(array: IscsiArray) -> None:
    assert [url.rpartition("/")[2] for url in array.urls] == ["0", "1"]
    assert SCSI(array.device(lun=1), 4096).readcapacity16().result["block_length"] == 4096


def test_injecting_and_clearing_a_fault_affect_the_next_command(array: IscsiArray) -> None:
    device = array.device()
    disk = SCSI(device, 512)
    for _ in range(20):
        array.fail(lba=100, on="read")
        with pytest.raises(device.CheckCondition) as error:
            disk.read10(96, 8)
        assert int.from_bytes(error.value.sense[3:7]) == 100
        array.heal()
        disk.read10(96, 8)


def test_several_faults_apply_together(array: IscsiArray) -> None:
    device = array.device()
    disk = SCSI(device, 512)
    array.busy(times=1)
    array.full(times=1)
    array.delay(0.1, times=1)
    begun = time.monotonic()
    with pytest.raises(RuntimeError, match="BUSY"):
        disk.write10(0, 1, bytes(512))
    assert time.monotonic() - begun >= 0.1
    with pytest.raises(device.CheckCondition, match="SPACE ALLOCATION FAILED"):
        disk.write10(0, 1, bytes(512))
    disk.write10(0, 1, bytes(512))


def test_fault_affects_only_its_lun(array: IscsiArray) -> None:
    array.fault("fail,on=read", lun=1)
    SCSI(array.device(), 512).read10(0, 1)
    device = array.device(lun=1)
    with pytest.raises(device.CheckCondition):
        SCSI(device, 4096).read10(0, 1)


def test_invalid_arguments_raise_user_error(array: IscsiArray) -> None:
    with pytest.raises(UserError, match="no LUN 2: the array has LUNs 0 to 1"):
        array.fail(lun=2)
    with pytest.raises(UserError, match="did you mean VERIFY"):
        array.fail(on="verfy")
    with pytest.raises(UserError, match="'1 disk'"):
        start_array(["1 disk"])


def test_reservation_of_one_host_conflicts_with_another(array: IscsiArray) -> None:
    array.device(host="a").execute(Reserve6())
    with pytest.raises(ReservationConflict):
        array.device(host="b").execute(Reserve6())


async def test_array_is_usable_from_an_async_test(array: IscsiArray) -> None:
    """The array runs its own event loop, so the test's loop is free to run the initiator."""
    host, _, port = array.url.split("/")[2].partition(":")
    session = await IscsiSession.connect(host, int(port), array.url.split("/")[3], "iqn.2026-11.org.example:a")
    assert (await session.execute(0, TEST_UNIT_READY)).status in (0, 2)
    array.drop_sessions()
    with pytest.raises(SessionError):
        await session.execute(0, read_cdb(0), b"", 512)
    session.close()


def test_scratch_array_answers_only_the_commands_of_a_portal(array: IscsiArray) -> None:
    assert "volume1" in array.pairvol("status").stdout
    with pytest.raises(UserError, match="exit status 2: pairvol: "):
        array.pairvol("volume", "add", "logs", "1M")


def test_volume_from_a_command_is_served_and_subject_to_power_cuts(tmp_path: Path) -> None:
    with start_array(state_dir=tmp_path) as array:
        array.pairvol("volume", "add", "logs", "1M")
        assert array.urls[1] == array.volume(1).url
        SCSI(array.device(lun=1), 512).write10(0, 1, b"x" * 512)
        array.power_cut()
        assert array.volume(1).read() == bytes(512)


@pytest.mark.slow
def test_closed_arrays_leak_no_descriptors_or_threads() -> None:

    def held() -> tuple[int, int]:
        return len(os.listdir("/proc/self/fd")), threading.active_count()

    def use_one() -> None:
        with closing(start_array()) as array:
            SCSI(array.device(), 512).write10(0, 1, bytes(512))

    use_one()
    before = held()
    for _ in range(50):
        use_one()
    assert held() == before


def test_running_witness_persists_keys_and_leaves_no_thread(tmp_path: Path) -> None:
    def call(url: str, name: str, **request: str) -> Any:
        with closing(HTTPConnection(url.removeprefix("http://"), timeout=30)) as connection:
            connection.request("POST", f"/v3/kv/{name}", json.dumps(request))
            return json.load(connection.getresponse())

    threads = set(threading.enumerate())
    with running_witness(tmp_path) as url:
        call(url, "put", key="YQ==", value="Yg==")
    with running_witness(tmp_path) as url:
        assert call(url, "range", key="YQ==")["kvs"] == [{"key": "YQ==", "value": "Yg=="}]
    assert set(threading.enumerate()) <= threads
