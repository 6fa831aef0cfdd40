"""pyscsi scripts on ``Device``: they get sense data, and behave the same with and without a shim."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from pyscsi.pyscsi.scsi import SCSI
from pyscsi.pyscsi.scsi_cdb_inquiry import Inquiry
from pyscsi.pyscsi.scsi_cdb_read10 import Read10
from pyscsi.pyscsi.scsi_enum_command import sbc
from pyscsi.pyscsi.scsi_sense import SCSICheckCondition

from initiator_shim.device import Device, ReservationConflict
from initiator_shim.initiator.session_errors import SessionLost
from initiator_shim.pyscsi_commands import PairControlInCommand, Release10, Reserve6, Reserve10
from pairvol.testing import ArrayFactory, IscsiArray
from storage_model.errors import UserError
from storage_model.pair.states import PairRole
from storage_model.standards.scsi_task import TaskFunction
from tests.support.array_process import running_array
from tests.support.shims import shim

pytestmark = pytest.mark.sample("none")

TARGET = "iqn.2026-11.org.pairvol:scripts"


@asynccontextmanager
async def unit_url(directory: Path, through_shim: bool) -> AsyncIterator[str]:
    arguments = ["--portal", "127.0.0.1:0", "--volume", "8MiB", "--iqn", TARGET]
    async with running_array(directory, *arguments) as array:
        if not through_shim:
            yield array.urls[0]
            return
        async with shim(directory, array.port) as running:
            yield running.urls[0]


def script(url: str) -> None:
    """Run a typical user script, which does not know whether ``url`` is an array or a shim."""
    with Device(url) as device, Device(url) as other:
        s = SCSI(device, 512)
        assert bytes(s.inquiry().result["t10_vendor_identification"]).strip() == b"PAIRVOL"
        assert s.readcapacity16().result["returned_lba"] == (8 << 20) // 512 - 1
        s.write10(5, 2, bytearray(b"x" * 1024))
        assert s.read16(5, 2).datain == bytearray(b"x" * 1024)
        s.writesame16(5, 1, None, ndob=1)
        assert s.read16(5, 2).datain == bytearray(512) + bytearray(b"x" * 512)
        with pytest.raises(SCSICheckCondition, match="LOGICAL BLOCK ADDRESS OUT OF RANGE") as caught:
            s.read10((8 << 20) // 512, 1)
        assert caught.value.data["sense_key"] == 5
        assert bytes(caught.value.sense)[12:14] == b"\x21\x00"
        device.execute(Reserve6())
        for refused in (Reserve10(), Reserve6()):
            with pytest.raises(ReservationConflict, match="RESERVATION CONFLICT"):
                other.execute(refused)
        with pytest.raises(RuntimeError):  # as with pyscsi's own device
            SCSI(other, 512).write10(5, 1, bytearray(512))
        device.execute(Release10())
        status = PairControlInCommand()
        other.execute(status)
        status.unmarshall()
        assert status.result["role"] is PairRole.SMPL
        assert device.task_management(TaskFunction.LOGICAL_UNIT_RESET) == 0
        with pytest.raises(other.CheckCondition, match="Unit Attention"):
            SCSI(other, 512).testunitready()


@pytest.mark.sample("one case")
@pytest.mark.parametrize("through_shim", [False, True], ids=["array", "shim"])
async def test_a_script_runs_unchanged(tmp_path: Path, through_shim: bool) -> None:
    async with unit_url(tmp_path, through_shim) as url:
        await asyncio.to_thread(script, url)


def newest_pyscsi(url: str) -> None:
    """Use the device features that python-scsi added after release 2.1 (May 2026). TrueNAS's tests need them."""
    with Device(url) as device, Device(url) as other:
        beyond = Read10(sbc.READ_10, 512, (8 << 20) // 512, 1)
        with pytest.raises(device.CheckCondition):
            device.execute(beyond, en_raw_sense=True)
        assert bytes(beyond.raw_sense_data)[12:14] == b"\x21\x00"
        device.execute(Reserve6(), en_raw_sense=False)
        with pytest.raises(other.ReservationConflict):
            other.execute(Reserve6())
        other.close()
        other.open()
        other.execute(Inquiry(sbc.INQUIRY))


async def test_device_supports_the_unreleased_pyscsi_interface(tmp_path: Path) -> None:
    async with unit_url(tmp_path, False) as url:
        await asyncio.to_thread(newest_pyscsi, url)


@pytest.mark.parametrize("url", ["/dev/sg0", "iscsi://127.0.0.1:3260", "iscsi://127.0.0.1:3260/iqn.x"])
def test_an_incomplete_url_is_refused(url: str) -> None:
    with pytest.raises(UserError):
        Device(url)


def test_unreachable_portal_raises_session_lost() -> None:
    with pytest.raises(SessionLost, match="cannot connect"):
        Device("iscsi://127.0.0.1:1/iqn.2026-11.org.example:t/0")


def test_account_is_accepted_as_an_argument_or_in_the_url(iscsi_array_factory: ArrayFactory) -> None:
    user = "iqn.2026-11.org.example:host"  # as from host add
    secret = "a%secret@with/marks"
    url = iscsi_array_factory(chap=(user, secret)).url
    for device in Device(url, chap=(user, secret)), Device(url.replace("//", f"//{user}%{secret}@")):
        with device:
            assert device.send(bytes(6)).is_good
            assert secret not in repr(device)


@pytest.mark.parametrize(
    ("prefix", "chap"), [("iscsi://user:", None), ("http://user%", None), ("iscsi://user%", ("user", "secret123456"))]
)
def test_error_about_an_account_omits_the_secret(prefix: str, chap: tuple[str, str] | None) -> None:
    with pytest.raises(UserError) as error:
        Device(f"{prefix}secret123456@127.0.0.1:1/{TARGET}/0", chap=chap)
    assert "secret123456" not in str(error.value)


def test_unit_attention_of_a_reset_is_retried_only_on_request(iscsi_array: IscsiArray) -> None:
    with Device(iscsi_array.url) as plain, Device(iscsi_array.url, retry_unit_attention=True) as retrying:
        iscsi_array.device().reset()
        assert plain.send(bytes(6)).sense == "6/29/03"
        assert retrying.send(bytes(6)).is_good


def test_killed_device_sends_no_logout(iscsi_array: IscsiArray) -> None:
    device = iscsi_array.device()
    iscsi_array.clear_commands()
    device.kill()
    with pytest.raises(SessionLost):
        device.send(bytes(6))
    assert not iscsi_array.requests
