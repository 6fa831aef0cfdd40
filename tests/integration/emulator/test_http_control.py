"""The HTTP control interface."""

import asyncio
import threading
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest

from pairvol.testing import ArrayFactory, IscsiArray, SessionLost
from storage_model.options.address import Address
from target.emulator.control.http_control import ArrayResources, serving_http_control
from tests.support.fault_commands import read_letters

pytestmark = pytest.mark.sample("none")


@pytest.fixture
def array(iscsi_array_factory: ArrayFactory) -> IscsiArray:
    return iscsi_array_factory(["1M", "1M"], ports=2)


@pytest.fixture
async def http(array: IscsiArray) -> AsyncIterator[aiohttp.ClientSession]:
    server = serving_http_control(ArrayResources(array._testbed).list_routes(), Address("127.0.0.1", 0))
    async with aiohttp.ClientSession(array.thread.run(server.__aenter__())) as session:
        yield session
    array.thread.run(server.__aexit__(None, None, None))


async def call(http: aiohttp.ClientSession, method: str, path: str, body: str = ""):
    async with http.request(method, path, data=body) as response:
        assert response.ok, await response.text()
        return None if response.status == 204 else await response.json()


@pytest.mark.sample("all")
async def test_fault_is_active_when_the_request_returns(array: IscsiArray, http) -> None:
    first = array.device(0)
    second = array.device(1)
    for _ in range(10):
        (added,) = await call(http, "POST", "/luns/1/faults", "fail,on=read,lba=100")
        assert (first.send("READ(10)", lba=100).sense, second.send("READ(10)", lba=100).sense) == (None, "3/11/00")
        assert await call(http, "GET", "/luns/0/faults") == []
        assert await call(http, "DELETE", "/luns/1/faults") == [added | {"hits": 1, "active": False}]
        assert second.send("READ(10)", lba=100).is_good


async def test_hang_is_awaited_and_released(array: IscsiArray, http) -> None:
    (added,) = await call(http, "POST", "/faults", "hang,on=read")
    waiting = asyncio.create_task(call(http, "GET", f"/faults/{added['id']}?hits=1"))
    pending = array.device(host="a").submit("READ(10)", lba=5)
    assert (await waiting)["waiting"] == 1
    await call(http, "DELETE", f"/faults/{added['id']}")
    assert pending.result().is_good
    (command,) = await call(http, "GET", "/commands")
    expected = {"name": "READ(10)", "host": "a", "lba": 5, "status": "GOOD", "faults": ["hang,on=read"]}
    assert command.items() >= expected.items()
    assert [each["name"] for each in await call(http, "GET", "/requests")] == ["LOGIN", "READ(10)"]
    await call(http, "DELETE", "/commands")
    assert array.requests == ()


async def test_array_is_controlled(array: IscsiArray, http) -> None:
    disk = array.device()
    changes = ("/unit-attention", "3F/0E"), ("/luns/0/size", "2M"), ("/ports/2/alua", "standby")
    for (path, body), sense in zip(changes, ("6/3F/0E", "6/2A/09", "6/2A/06"), strict=True):
        await call(http, "POST", path, body)
        assert disk.send("READ(10)").sense == sense
    assert await call(http, "POST", "/ping?host=host-a") == {"answered": True}
    disk.write(0, b"x" * 512)
    for outage, body, end in (("/power-cut", "seed=2", "/restart"), ("/ports/1/down", "", "/ports/1/up")):
        await call(http, "POST", outage, body)
        with pytest.raises(SessionLost):
            disk.reconnect()
        await call(http, "POST", end)
        disk.reconnect()
    assert read_letters(disk) == b"\0"


def test_power_cut_during_a_restart_lasts(array: IscsiArray) -> None:
    async def request_both() -> None:
        await asyncio.gather(array._testbed.restart(), array._testbed.power_off())

    array.thread.run(request_both())
    with pytest.raises(SessionLost):
        array.device()


def test_concurrent_resizes_do_not_shrink_the_volume(iscsi_array_factory: ArrayFactory, tmp_path: Path) -> None:
    array = iscsi_array_factory(f"1M,file={tmp_path}/disk")
    larger, smaller = array.thread.call(
        lambda: [array.thread.submit(array._testbed.volumes.resize(0, n)) for n in ("4M", "2M")]
    )
    larger.result()
    assert "can only grow" in str(smaller.exception())


async def test_restart_completes_after_its_client_has_disconnected(array: IscsiArray, http, monkeypatch) -> None:
    has_begun = threading.Event()
    can_continue = asyncio.Event()
    has_ended = threading.Event()
    restart = array._testbed.restart

    async def restart_slowly() -> None:
        try:
            has_begun.set()
            await can_continue.wait()
            await restart()
        finally:
            has_ended.set()

    monkeypatch.setattr(array._testbed, "restart", restart_slowly)
    array.power_cut()
    request = asyncio.create_task(call(http, "POST", "/restart"))
    assert await asyncio.to_thread(has_begun.wait, 10)
    request.cancel()
    await asyncio.wait([request])
    for _ in range(2):  # the server has seen the disconnect when it answers later requests
        await call(http, "GET", "/faults")
    array.thread.call(can_continue.set)
    assert await asyncio.to_thread(has_ended.wait, 10) and array.device().send("READ(10)").is_good


@pytest.mark.parametrize(
    ("method", "path", "body", "status", "message"),
    [
        ("POST", "/faults", "busy\nfail,on=raed", 400, "line:2: on=raed is not a known command"),
        ("POST", "/faults", "busy\nbusy,port=3", 400, "no port 3"),
        ("POST", "/faults", "", 400, "one fault per line"),
        ("POST", "/faults", b"\xff", 400, "UTF-8"),
        ("GET", "/luns/2/faults", "", 400, "no LUN 2"),
        ("GET", "/faults/7", "", 404, "no fault 7"),
        ("POST", "/power-cut", "soon", 400, "such as seed=1"),
        ("PUT", "/faults", "", 405, "GET, POST, DELETE /faults"),
        ("GET", "/fault", "", 404, "did you mean GET, POST, DELETE /faults or"),
        ("GET", "/xyz", "", 404, "is not supported; GET / lists all requests\n"),
    ],
)
async def test_invalid_request_is_explained_and_changes_nothing(array, http, method, path, body, status, message):
    async with http.request(method, path, data=body) as response:
        assert response.status == status and message in await response.text()
    assert array.device().send("READ(10)").is_good


@pytest.mark.parametrize("headers", [{"Origin": "https://example.org"}, {"Host": "example.org:80"}])
async def test_request_from_a_web_page_is_rejected(http, headers: dict[str, str]) -> None:
    async with http.post("/faults", data="busy", headers=headers) as response:
        assert response.status == 403
    assert await call(http, "GET", "/faults") == []


async def test_query_parameter_that_would_be_ignored_is_rejected(array: IscsiArray, http) -> None:
    for method, path in (("POST", "/faults?host=a"), ("POST", "/power-cut?seed=1"), ("GET", "/faults/1?timeout=1")):
        async with http.request(method, path, data="busy") as response:
            assert response.status == 400 and "has no query parameter" in await response.text()
    assert array.device(host="a").send("READ(10)").is_good
    assert await call(http, "POST", "/ping?host=a") == {"answered": True}


async def test_snapshot_is_taken_restored_and_deleted(array: IscsiArray, http) -> None:
    array.device().write(0, b"a" * 512)
    path = f"/snapshots/{(await call(http, 'POST', '/snapshots'))['id']}"
    array.device().write(0, b"b" * 512)
    await call(http, "POST", f"{path}/restore")
    assert read_letters(array.device()) == b"a"
    await call(http, "DELETE", path)
    async with http.post(f"{path}/restore") as response:
        assert response.status == 400


async def test_volume_is_added_written_and_read(array: IscsiArray, http) -> None:
    assert (await call(http, "POST", "/luns", "4M,vendor=ACME"))["lun"] == 2
    await call(http, "POST", "/luns/2/blocks/8", " " * 512)
    assert array.device(2).read(8) == b" " * 512
    async with http.get("/luns/2/blocks/7?blocks=2") as response:
        assert await response.read() == bytes(512) + b" " * 512


@pytest.mark.parametrize("size", ["", "1M,"])
async def test_client_cannot_open_a_file_as_a_volume(size: str, http, tmp_path: Path) -> None:
    (tmp_path / "private").write_bytes(bytes(1 << 20))
    async with http.post("/luns", data=f"{size}file={tmp_path}/private") as response:
        assert response.status == 400


async def test_added_volume_can_emulate_only_a_shipped_profile(array: IscsiArray, http, tmp_path: Path) -> None:
    await call(http, "POST", "/luns", "4M,emulate=tgt,max-transfer=4K")
    assert array.device(2).inquiry().vendor == "IET"
    (tmp_path / "tgt").write_text("keep_identifiers = true")
    async with http.post("/luns", data=f"4M,emulate={tmp_path}/tgt") as response:
        assert response.status == 400


async def test_lun_is_chosen_removed_and_reused(array: IscsiArray, http) -> None:
    old = await call(http, "POST", "/luns", "1M,lun=9")
    assert old == await call(http, "GET", "/luns/9") and old["wwid"] == array.volume(9).wwid
    assert await call(http, "GET", "/luns") == [await call(http, "GET", f"/luns/{lun}") for lun in (0, 1, 9)]
    disk = array.device(9)
    await call(http, "DELETE", "/luns/9")
    assert disk.send("READ(10)").sense == "5/25/00"
    assert (await call(http, "POST", "/luns", "1M,lun=9"))["wwid"] != old["wwid"]
    assert [disk.send("READ(10)").sense for _ in range(2)] == ["6/29/00", None]


async def test_alua_state_is_set_for_one_lun(array: IscsiArray, http) -> None:
    await call(http, "POST", "/luns/1/ports/2/alua", "unavailable")
    assert [array.device(lun, port=2).send("READ(10)").sense for lun in (0, 1)] == [None, "2/04/0C"]
    assert await call(http, "GET", "/luns/1/ports/2/alua") == {"state": "unavailable"}
    assert await call(http, "GET", "/luns/0/ports/2/alua") == {"state": "active/optimized"}
