"""Third-party clients against an array that requires CHAP: libiscsi's tools, QEMU, pyscsi with cython-iscsi.

Logins are one-way or mutual, with or without header digests. libiscsi has no data digest and QEMU no mutual CHAP.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from types import ModuleType

import pytest
import pytest_asyncio

from tests.robustness.chap_array import ChapArray, chap_array
from tests.support.chap_login import SECRET, TARGET_SECRET, TARGET_USER, USER
from tests.support.client_tools import patterned, run_tool
from tests.support.shims import shim

pytestmark = pytest.mark.asyncio(loop_scope="module")

SIZE = 16 << 20
CLIENT = "iqn.2026-11.org.example:client"
MASKED = "iqn.2026-11.org.example:masked"
RULES = (
    f"initiator={CLIENT}*,address=127.0.0.0/8,"
    f"chap-user={USER},chap-secret-file=host.secret,mutual-user={TARGET_USER},mutual-secret-file=array.secret",
    f"initiator={MASKED},lun=1,read-only,chap-user={USER},chap-secret-file=host.secret",
    # The initiator names of libiscsi's Python binding and QEMU, and of the shim.
    f"initiator=iscsi:*,chap-user={USER},chap-secret-file=host.secret,"
    f"mutual-user={TARGET_USER},mutual-secret-file=array.secret",
    f"initiator=*pairvol-shim,chap-user={USER},chap-secret-file=host.secret",
)
type RequireTool = Callable[[str], str]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def array(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[ChapArray]:
    async with chap_array(tmp_path_factory.mktemp("array"), *RULES) as array:
        yield array
        assert "ERROR" not in array.process.log
        for secret in (SECRET, TARGET_SECRET):
            assert secret.decode() not in array.process.log


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def through_shim(array: ChapArray, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[tuple[str, int]]:
    """The address of a shim that uses CHAP for its own sessions and relays the logins of hosts."""
    directory = tmp_path_factory.mktemp("shim")
    secret = directory / "secret"
    secret.write_bytes(SECRET)
    secret.chmod(0o600)
    arguments = ("--chap-user", USER, "--chap-secret-file", str(secret))
    async with shim(directory, array.process.address[1], *arguments) as front:
        yield "127.0.0.1", front.port


@pytest.fixture(params=["array", "shim"])
def address(request: pytest.FixtureRequest, array: ChapArray) -> tuple[str, int]:
    if request.param == "shim":
        found: tuple[str, int] = request.getfixturevalue("through_shim")
        return found
    return array.process.address


LOGINS = pytest.mark.parametrize(
    ("mutual", "digest"), [(False, False), (False, True), (True, False), (True, True)],
    ids=["one way", "one way, digest", "mutual", "mutual, digest"],
)  # fmt: skip


def url(
    address: tuple[str, int],
    path: str = "",
    *,
    secret: bytes = SECRET,
    target_secret: bytes | None = None,
    digest: bool = False,
) -> str:
    """Build a libiscsi URL, with the initiator's credentials before the address and the target's in the query."""
    arguments = []
    if target_secret is not None:
        arguments += [f"target_user={TARGET_USER}", f"target_password={target_secret.decode()}"]
    if digest:
        arguments.append("header_digest=crc32c")
    host, port = address
    return f"iscsi://{USER}%{secret.decode()}@{host}:{port}{path}" + ("?" + "&".join(arguments) if arguments else "")


def unit(array: ChapArray, lun: int = 0) -> str:
    return f"/{array.process.iqn}/{lun}"


# libiscsi's tools


@pytest.mark.parametrize("mutual", [False, True])
async def test_iscsi_ls(mutual: bool, array: ChapArray, address: tuple[str, int], require_tool: RequireTool) -> None:
    """iscsi-ls runs discovery, then logs in to list the logical units."""
    target_secret = TARGET_SECRET if mutual else None
    output = await run_tool(require_tool("iscsi-ls"), "-i", CLIENT, "-s", url(address, target_secret=target_secret))
    assert f"Target:{array.process.iqn} Portal:{address[0]}:{address[1]},1" in output
    assert [line.split()[0] for line in output.splitlines() if "Lun:" in line] == ["Lun:0", "Lun:1"]


@LOGINS
@pytest.mark.parametrize(
    ("tool", "text"), [("iscsi-inq", "Vendor:PAIRVOL"), ("iscsi-readcapacity16", "512"), ("iscsi-swp", "SWP:")]
)
async def test_libiscsi_tools(
    tool: str,
    text: str,
    mutual: bool,
    digest: bool,
    array: ChapArray,
    address: tuple[str, int],
    require_tool: RequireTool,
) -> None:
    target_secret = TARGET_SECRET if mutual else None
    where = url(address, unit(array), target_secret=target_secret, digest=digest)
    assert text in await run_tool(require_tool(tool), "-i", CLIENT, where)


async def test_iscsi_swp_changes_the_page(array: ChapArray, require_tool: RequireTool) -> None:
    tool = require_tool("iscsi-swp")
    where = url(array.process.address, unit(array, 1), target_secret=TARGET_SECRET)
    for word, before, after in (("on", "SWP:0", "SWP:1"), ("off", "SWP:1", "SWP:0")):
        assert before in await run_tool(tool, "-i", CLIENT, "--swp", word, where)
        assert after in await run_tool(tool, "-i", CLIENT, where)


async def test_libiscsi_logs_in_with_secrets_from_the_environment(
    array: ChapArray, address: tuple[str, int], require_tool: RequireTool, monkeypatch: pytest.MonkeyPatch
) -> None:
    _environment(monkeypatch)
    host, port = address
    where = f"iscsi://{host}:{port}{unit(array)}"
    assert "Vendor:PAIRVOL" in await run_tool(require_tool("iscsi-inq"), "-i", CLIENT, where)


def _environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LIBISCSI_CHAP_USERNAME", USER)
    monkeypatch.setenv("LIBISCSI_CHAP_PASSWORD", SECRET.decode())
    monkeypatch.setenv("LIBISCSI_CHAP_TARGET_USERNAME", TARGET_USER)
    monkeypatch.setenv("LIBISCSI_CHAP_TARGET_PASSWORD", TARGET_SECRET.decode())


# Rejected logins


async def test_wrong_secret_fails_authentication(
    array: ChapArray, address: tuple[str, int], require_tool: RequireTool
) -> None:
    where = url(address, unit(array), secret=b"some other secret")
    output = await run_tool(require_tool("iscsi-inq"), "-i", CLIENT, where, status=10)
    assert "Authentication failure(513)" in output


async def test_missing_secret_fails_authentication(
    array: ChapArray, address: tuple[str, int], require_tool: RequireTool
) -> None:
    where = f"iscsi://{address[0]}:{address[1]}{unit(array)}"
    output = await run_tool(require_tool("iscsi-inq"), "-i", CLIENT, where, status=10)
    assert "Authentication failure(513)" in output


async def test_discovery_needs_no_secret(array: ChapArray, address: tuple[str, int], require_tool: RequireTool) -> None:
    """Many clients have no secret configured for discovery."""
    output = await run_tool(require_tool("iscsi-ls"), "-i", CLIENT, f"iscsi://{address[0]}:{address[1]}")
    assert f"Target:{array.process.iqn} Portal:{address[0]}:{address[1]},1" in output


async def test_client_rejects_a_target_with_the_wrong_mutual_secret(
    array: ChapArray, address: tuple[str, int], require_tool: RequireTool
) -> None:
    where = url(address, unit(array), target_secret=b"some other secret")
    output = await run_tool(require_tool("iscsi-inq"), "-i", CLIENT, where, status=10)
    assert "Invalid CHAP_R response from the target" in output


async def test_initiator_without_a_rule_fails_authorization(
    array: ChapArray, address: tuple[str, int], require_tool: RequireTool
) -> None:
    """The secret is correct, but no rule matches the initiator name."""
    where = url(address, unit(array))
    output = await run_tool(require_tool("iscsi-inq"), "-i", "iqn.2026-11.org.example:x", where, status=10)
    assert "Authorization failure(514)" in output


async def test_masked_lun_is_neither_listed_nor_accessible(
    array: ChapArray, address: tuple[str, int], require_tool: RequireTool
) -> None:
    output = await run_tool(require_tool("iscsi-ls"), "-i", MASKED, "-s", url(address))
    assert [line.split()[0] for line in output.splitlines() if "Lun:" in line] == ["Lun:1"]
    await run_tool(require_tool("iscsi-inq"), "-i", MASKED, url(address, unit(array, 1)))
    output = await run_tool(require_tool("iscsi-inq"), "-i", MASKED, url(address, unit(array, 0)), status=10)
    assert "LOGICAL_UNIT_NOT_SUPPORTED" in output


# QEMU


def _qemu_arguments(array: ChapArray, address: tuple[str, int], digest: bool, secret: Path) -> list[str]:
    """Return QEMU's arguments for LUN 0. QEMU reads the CHAP secret from the file ``secret``."""
    host, port = address
    options = {
        "driver": "iscsi",
        "transport": "tcp",
        "portal": f"{host}:{port}",
        "target": array.process.iqn,
        "lun": "0",
        "user": USER,
        "password-secret": "chap",
        "initiator-name": CLIENT + "-qemu",
        "header-digest": "crc32c" if digest else "none",
    }
    arguments = ",".join(f"{key}={value}" for key, value in options.items())
    return ["--object", f"secret,id=chap,file={secret}", "--image-opts", arguments]


@pytest.fixture
def qemu_secret(tmp_path: Path) -> Path:
    path = tmp_path / "chap"
    path.write_bytes(SECRET)
    return path


@pytest.mark.parametrize("digest", [False, True])
async def test_qemu_img(
    digest: bool,
    array: ChapArray,
    address: tuple[str, int],
    qemu_secret: Path,
    require_tool: RequireTool,
    tmp_path: Path,
) -> None:
    tool = require_tool("qemu-img")
    image = tmp_path / "image"
    back = tmp_path / "back"
    image.write_bytes(patterned(SIZE))
    disk = _qemu_arguments(array, address, digest, qemu_secret)
    output = await run_tool(tool, "info", *disk[:2], "--output=json", *disk[2:])
    assert json.loads(output)["virtual-size"] == SIZE
    await run_tool(tool, "convert", *disk[:2], "-n", "-f", "raw", "--target-image-opts", str(image), disk[3])
    await run_tool(tool, "convert", *disk, "-O", "raw", str(back))
    assert back.read_bytes() == image.read_bytes()


@pytest.mark.parametrize("digest", [False, True])
async def test_qemu_io(
    digest: bool, array: ChapArray, address: tuple[str, int], qemu_secret: Path, require_tool: RequireTool
) -> None:
    commands = ("write -P 0x5a 0 64k", "flush", "read -P 0x5a 0 64k", "write -z 8k 4k", "read -P 0 8k 4k")
    arguments = [argument for command in commands for argument in ("-c", command)]
    output = await run_tool(require_tool("qemu-io"), *_qemu_arguments(array, address, digest, qemu_secret), *arguments)
    assert output.count("wrote ") == 2 and "Pattern verification failed" not in output


async def test_qemu_with_a_wrong_secret_fails_authentication(
    array: ChapArray, address: tuple[str, int], qemu_secret: Path, require_tool: RequireTool
) -> None:
    qemu_secret.write_bytes(b"some other secret")
    arguments = _qemu_arguments(array, address, False, qemu_secret)
    assert "Authentication failure" in await run_tool(require_tool("qemu-io"), *arguments, "-c", "quit", status=1)


# pyscsi and cython-iscsi


def _with_pyscsi(url: str) -> None:
    """Use pyscsi's own device class. It blocks, so call this in a thread."""
    from pyscsi.pyiscsi.iscsi_device import ISCSIDevice
    from pyscsi.pyscsi.scsi import SCSI

    with SCSI(ISCSIDevice(url), 512) as scsi:
        scsi.testunitready()
        assert scsi.inquiry().result["t10_vendor_identification"].strip() == b"PAIRVOL"
        data = bytearray(patterned(4 * 512, seed=84))
        scsi.write16(17, 4, data)
        assert scsi.read16(17, 4).datain == data


async def test_pyscsi(
    array: ChapArray,
    address: tuple[str, int],
    require_module: Callable[[str], ModuleType],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The secrets are in the environment, because the device sends its URL as the initiator name."""
    iscsi = require_module("iscsi")
    for enumeration in (iscsi.iscsi_session_type, iscsi.iscsi_header_digest, iscsi.scsi_xfer_dir):
        for name, value in vars(enumeration).items():
            if name.isupper():
                monkeypatch.setattr(iscsi, name, value, raising=False)
    _environment(monkeypatch)
    async with asyncio.timeout(20):
        await asyncio.to_thread(_with_pyscsi, f"iscsi://{address[0]}:{address[1]}{unit(array)}")
