"""CHAP on the host side: the shim's own sessions, relayed sessions, pairvol and the pyscsi device."""

import asyncio
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio

from initiator_shim.device import Device
from initiator_shim.initiator.chap import ChapCredentials
from initiator_shim.initiator.session_errors import LoginRefused, SessionError, TargetNotTrusted
from initiator_shim.initiator.transport import IscsiSession, discover
from storage_model.options.secret import Secret
from tests.robustness.chap_array import CREDENTIALS, ChapArray, chap_array, secret_file
from tests.support.cdbs import RELEASE_6, RESERVE_6, TEST_UNIT_READY
from tests.support.chap_login import SECRET, TARGET_SECRET, TARGET_USER, USER
from tests.support.client_tools import run
from tests.support.shims import GOOD, ShimUnderTest, shim

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.sample("none")]

HOST = "iqn.2026-11.org.example:host"
ISID = bytes.fromhex("80cafe000007")
SHIM_SECRET = b"the shim has its own"
MUTUAL_OPTIONS = f"mutual-user={TARGET_USER},mutual-secret-file=array.secret"
RULES = (
    f"initiator=*.pairvol-shim,chap-user=shim,chap-secret-env=SHIM_SECRET,{MUTUAL_OPTIONS}",
    f"chap-user={USER},chap-secret-file=host.secret,{MUTUAL_OPTIONS}",
)
ONE_WAY = ChapCredentials(USER, Secret(SECRET))


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("arrays")
    secret_file(directory / "shim.secret", SHIM_SECRET)
    return directory


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def array(directory: Path) -> AsyncIterator[ChapArray]:
    with pytest.MonkeyPatch.context() as environment:
        environment.setenv("SHIM_SECRET", SHIM_SECRET.decode())
        async with chap_array(directory, *RULES) as array:
            yield array


def shim_arguments(directory: Path, own: str = "shim.secret", mutual: str = "array.secret") -> list[str]:
    return [
        *("--chap-user", "shim", "--chap-secret-file", str(directory / own)),
        *("--mutual-user", TARGET_USER, "--mutual-secret-file", str(directory / mutual)),
    ]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def front(array: ChapArray, directory: Path) -> AsyncIterator[ShimUnderTest]:
    """A shim that uses mutual CHAP with the array."""
    async with shim(directory, array.process.address[1], *shim_arguments(directory)) as front:
        yield front


async def host_session(front: ShimUnderTest, chap: ChapCredentials | None, digests: bool = False) -> IscsiSession:
    return await IscsiSession.connect("127.0.0.1", front.port, front.iqn, HOST, ISID, chap=chap, digests=digests)


# Relayed logins


@pytest.mark.sample("one case")
@pytest.mark.parametrize("digests", [False, True])
@pytest.mark.parametrize("chap", [ONE_WAY, CREDENTIALS], ids=["one way", "mutual"])
async def test_chap_login_is_relayed(chap: ChapCredentials, digests: bool, front: ShimUnderTest) -> None:
    """The host authenticates directly with the array. The shim does not know the host's secret."""
    session = await host_session(front, chap, digests)
    for lun in (0, 1):
        while (await session.execute(lun, TEST_UNIT_READY)).status != GOOD:
            pass
    assert (await session.execute(0, RESERVE_6)).status == GOOD
    assert (await session.execute(0, RELEASE_6)).status == GOOD
    await session.logout()


async def test_discovery_with_chap_is_relayed(front: ShimUnderTest) -> None:
    found = await discover("127.0.0.1", front.port, HOST, chap=CREDENTIALS)
    assert found == [(front.iqn, [f"127.0.0.1:{front.port},1"])]


@pytest.mark.parametrize("chap", [None, ChapCredentials(USER, Secret(b"some other secret"))], ids=["none", "wrong"])
async def test_a_relayed_login_is_refused_by_the_array(chap: ChapCredentials | None, front: ShimUnderTest) -> None:
    with pytest.raises(LoginRefused, match="authentication failure"):
        await host_session(front, chap)


async def test_host_rejects_a_wrong_mutual_secret_through_the_shim(front: ShimUnderTest) -> None:
    with pytest.raises(TargetNotTrusted):
        await host_session(front, ChapCredentials(USER, Secret(SECRET), TARGET_USER, Secret(b"some other secret")))


# The shim's own logins


@pytest.mark.parametrize(
    ("secret", "mutual", "message"),
    [
        ("host.secret", "array.secret", "authentication failure (status 0201h)"),
        ("shim.secret", "host.secret", "mutual CHAP failed"),
    ],
    ids=["wrong secret", "wrong mutual secret"],
)
async def test_shim_with_a_wrong_secret_exits_with_one_line(
    secret: str, mutual: str, message: str, array: ChapArray, directory: Path
) -> None:
    arguments = [*_address_arguments(array), *shim_arguments(directory, secret, mutual)]
    status, line = await run(sys.executable, "-m", "target", "shim", *arguments)
    assert status == 2 and message in line and line.count("\n") == 1


async def test_shim_without_a_secret_exits_with_one_line(array: ChapArray) -> None:
    status, line = await run(sys.executable, "-m", "target", "shim", *_address_arguments(array))
    assert status == 2 and "authentication failure (status 0201h)" in line and line.count("\n") == 1


def _address_arguments(array: ChapArray) -> list[str]:
    return ["--listen", "127.0.0.1:0", "--array", f"127.0.0.1:{array.process.address[1]}"]


# pairvol and pyscsi


async def test_cli_accepts_chap_options_before_or_after_the_verb(array: ChapArray, directory: Path) -> None:
    options = ["--chap-user", USER, "--chap-secret-file", str(directory / "host.secret")]
    where = ["-a", f"iscsi://127.0.0.1:{array.process.address[1]}"]
    for arguments in ([*where, *options, "status"], [*where, "status", *options]):
        status, output = await run(sys.executable, "-m", "target", *arguments)
        assert status == 0 and "authentication" not in output
    status, output = await run(sys.executable, "-m", "target", *where, "status")
    assert status == 2 and "authentication failure (status 0201h)" in output


async def test_pyscsi_device_logs_in_with_chap(array: ChapArray) -> None:
    host, port = array.process.address
    url = f"iscsi://{host}:{port}/{array.process.iqn}/0"

    def inquire(chap: tuple[str, ...] | None) -> bytes:
        from pyscsi.pyscsi.scsi import SCSI

        with SCSI(Device(url, chap=chap), 512) as scsi:
            return bytes(scsi.inquiry().result["t10_vendor_identification"])

    async with asyncio.timeout(20):
        assert (await asyncio.to_thread(inquire, (USER, SECRET.decode()))).strip() == b"PAIRVOL"
        with pytest.raises(SessionError, match="authentication failure"):
            await asyncio.to_thread(inquire, None)


async def test_no_secret_reaches_a_log(array: ChapArray, front: ShimUnderTest) -> None:
    for secret in (SECRET, TARGET_SECRET, SHIM_SECRET):
        assert secret.decode() not in array.process.log + front.log
