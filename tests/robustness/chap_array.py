"""An array process that requires CHAP, and helpers that take a login as far as the challenge."""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from initiator_shim.initiator.chap import ChapCredentials
from initiator_shim.initiator.transport import IscsiSession
from storage_model.options.secret import Secret
from storage_model.standards.iscsi_pdu import LoginResponsePdu, Stage
from storage_model.standards.iscsi_text import parse_text
from tests.support.array_process import HOST, ArrayProcess, running_array
from tests.support.cdbs import TEST_UNIT_READY
from tests.support.chap_login import SECRET, TARGET_SECRET, TARGET_USER, USER
from tests.support.raw_initiator import RUDE, RawInitiator

CHAP = f"chap-user={USER},chap-secret-file=host.secret,mutual-user={TARGET_USER},mutual-secret-file=array.secret"
CREDENTIALS = ChapCredentials(USER, Secret(SECRET), TARGET_USER, Secret(TARGET_SECRET))


def secret_file(path: Path, secret: bytes, mode: int = 0o600) -> Path:
    path.write_bytes(secret + b"\n")
    path.chmod(mode)
    return path


@dataclass
class ChapArray:
    process: ArrayProcess

    def send_keys(self, initiator: RawInitiator, pairs: Mapping[str, str], *, transit: bool = True) -> None:
        """Send one login request in the security negotiation stage."""
        nsg = Stage.LOGIN_OPERATIONAL_NEGOTIATION if transit else Stage.SECURITY_NEGOTIATION
        initiator.send(initiator.login_request(pairs, csg=Stage.SECURITY_NEGOTIATION, nsg=nsg, transit=transit))

    @asynccontextmanager
    async def challenged(self) -> AsyncIterator[tuple[RawInitiator, dict[str, str]]]:
        """Yield a connection that has received the CHAP challenge, and the target's CHAP_A, CHAP_I and CHAP_C."""
        async with RawInitiator.connection(self.process.address) as initiator:
            names = {"InitiatorName": RUDE, "TargetName": self.process.iqn, "AuthMethod": "CHAP"}
            self.send_keys(initiator, names, transit=False)
            await initiator.expect(LoginResponsePdu)
            self.send_keys(initiator, {"CHAP_A": "5"}, transit=False)
            response = await initiator.expect(LoginResponsePdu)
            assert response.status == 0, response
            yield initiator, parse_text(response.data)

    async def log_in(self, name: str = HOST, chap: ChapCredentials = CREDENTIALS) -> IscsiSession:
        return await IscsiSession.connect(*self.process.address, self.process.iqn, name, chap=chap)

    async def log_in_and_out(self) -> None:
        """Assert that an initiator with the correct secret can log in and run a command."""
        session = await self.log_in()
        await session.execute(0, TEST_UNIT_READY)
        assert (await session.execute(0, TEST_UNIT_READY)).status == 0
        await session.logout()


@asynccontextmanager
async def chap_array(directory: Path, *access: str, options: tuple[str, ...] = ()) -> AsyncIterator[ChapArray]:
    """Run an array with one ``--access`` option per ``access`` rule, and the extra arguments ``options``.

    The rules may refer to ``host.secret`` and ``array.secret``, which are created in ``directory``.
    """
    secret_file(directory / "host.secret", SECRET)
    secret_file(directory / "array.secret", TARGET_SECRET)
    rules = [argument for rule in access for argument in ("--access", rule.replace("-file=", f"-file={directory}/"))]
    arguments = ("--portal", "127.0.0.1:0", "--volume", "16MiB", "--volume", "16MiB", *rules, *options)
    async with running_array(directory, *arguments) as process:
        yield ChapArray(process)
