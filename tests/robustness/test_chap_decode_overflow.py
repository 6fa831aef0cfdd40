"""Oversized, short and malformed CHAP values (LIO CVE-2018-14633) fail the login without harming the array."""

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from storage_model.standards.iscsi_pdu import LoginResponsePdu, LoginStatus, Stage
from storage_model.standards.iscsi_text import format_text, parse_text
from tests.robustness.chap_array import CHAP, ChapArray, chap_array
from tests.support.chap_login import USER, response_to
from tests.support.raw_initiator import RawInitiator

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.sample("one case")]

MALFORMED = {
    "nothing": "",
    "0x alone": "0x",
    "0b alone": "0b",
    "no prefix": "00" * 16,
    "decimal": "12345678",
    "odd number of digits": "0x" + "0" * 31,
    "one digit": "0x0",
    "no hexadecimal": "0x" + "0g" * 16,
    "sign": "0x-" + "0" * 31,
    "spaces": "0x" + "0 " * 16,
    "one byte": "0x00",
    "one byte more than the hash": "0x" + "00" * 17,
    "one byte less than the hash": "0x" + "00" * 15,
    "1024 bytes": "0x" + "00" * 1024,
    "1025 bytes": "0x" + "00" * 1025,
    "4 KiB": "0x" + "41" * 4000,
    "base64 of 1025 bytes": "0b" + "AAAA" * 341 + "AAA=",
    "base64 of 5 KiB": "0b" + "A" * 7000,
    "base64 that is padding": "0b====",
    "base64 that goes on after its padding": "0b" + "QQ==" * 8,
    "base64 without padding": "0bQQ",
    "no base64": "0b" + "*" * 24,
    "no ASCII": "0x" + "ÿ" * 32,
    "a reserved value": "Reject",
    "a list": "0x00,0x01",
}
VALID_CHALLENGES = {
    "odd number of digits",
    "one digit",
    "one byte",
    "one byte more than the hash",
    "one byte less than the hash",
    "1024 bytes",
}
"""Cases that are wrong as a response but valid as a challenge."""
CHALLENGE = "0x" + "5a" * 16


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def array(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[ChapArray]:
    async with chap_array(tmp_path_factory.mktemp("array"), CHAP) as array:
        yield array
        await array.log_in_and_out()
        assert "internal error" not in array.process.log


async def refused(initiator: RawInitiator) -> LoginStatus:
    """Return the status of a failed login, after waiting for the connection to close."""
    response = await initiator.expect(LoginResponsePdu)
    await initiator.hung_up()
    assert not response.transit and response.data == b""
    return LoginStatus(response.status)


@pytest.mark.parametrize("case", MALFORMED)
async def test_malformed_chap_response_fails_authentication(case: str, array: ChapArray) -> None:
    async with array.challenged() as (initiator, _):
        array.send_keys(initiator, {"CHAP_N": USER, "CHAP_R": MALFORMED[case]})
        assert await refused(initiator) is LoginStatus.AUTHENTICATION_FAILURE


@pytest.mark.parametrize("case", sorted(set(MALFORMED) - VALID_CHALLENGES))
async def test_malformed_initiator_challenge_fails_authentication(case: str, array: ChapArray) -> None:
    """The response is correct, so that the target goes on to parse the challenge."""
    async with array.challenged() as (initiator, keys):
        proof = {"CHAP_N": USER, "CHAP_R": response_to(keys), "CHAP_I": "1", "CHAP_C": MALFORMED[case]}
        array.send_keys(initiator, proof)
        assert await refused(initiator) is LoginStatus.AUTHENTICATION_FAILURE


@pytest.mark.parametrize("identifier", ["", "-1", "256", "4294967296", "9" * 4000, "0x" + "f" * 4000, "x", "1e1"])
async def test_invalid_initiator_identifier_fails_authentication(identifier: str, array: ChapArray) -> None:
    async with array.challenged() as (initiator, keys):
        proof = {"CHAP_N": USER, "CHAP_R": response_to(keys), "CHAP_I": identifier, "CHAP_C": CHALLENGE}
        array.send_keys(initiator, proof)
        assert await refused(initiator) is LoginStatus.AUTHENTICATION_FAILURE


@pytest.mark.parametrize("name", ["", "x" * 4000, "joe\nERROR forged", "ÿ" * 2000, "%s%n", "joe'--"])
async def test_invalid_user_name_fails_authentication(name: str, array: ChapArray) -> None:
    async with array.challenged() as (initiator, keys):
        array.send_keys(initiator, {"CHAP_N": name, "CHAP_R": response_to(keys)})
        assert await refused(initiator) is LoginStatus.AUTHENTICATION_FAILURE
        assert "forged" not in array.process.log


@pytest.mark.parametrize("prefix", ["0x", "0b"])
async def test_chap_response_of_1_mib_is_rejected_early(prefix: str, array: ChapArray) -> None:
    """The response is sent in 8 KiB PDUs, and the login must fail before the tenth."""
    async with array.challenged() as (initiator, _):
        text = format_text({"CHAP_N": USER, "CHAP_R": prefix + "A" * (1 << 20)})
        pieces = [text[at : at + 8192] for at in range(0, len(text), 8192)]
        answers = 0
        for piece in pieces:
            request = initiator.login_request({}, csg=0, nsg=0, transit=False, cont=True, data=piece)
            initiator.send(request)
            response = await initiator.expect(LoginResponsePdu)
            answers += 1
            if response.status:
                break
        assert response.status == LoginStatus.INITIATOR_ERROR and answers < 10
        await initiator.hung_up()


async def test_valid_mutual_chap_login_succeeds(array: ChapArray) -> None:
    """Control for the tests above: it shows that they fail only because of the malformed values."""
    async with array.challenged() as (initiator, keys):
        array.send_keys(initiator, {"CHAP_N": USER, "CHAP_R": response_to(keys), "CHAP_I": "1", "CHAP_C": CHALLENGE})
        response = await initiator.expect(LoginResponsePdu)
        assert response.status == 0 and response.nsg == Stage.LOGIN_OPERATIONAL_NEGOTIATION
        assert set(parse_text(response.data)) == {"CHAP_N", "CHAP_R"}
