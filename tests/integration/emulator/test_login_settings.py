"""The login settings of the fixtures, and faults on Text Requests."""

import asyncio

import pytest

from initiator_shim.device import make_credentials
from initiator_shim.initiator.login import LoginParameters
from initiator_shim.initiator.transport import IscsiSession
from pairvol.testing import ArrayFactory, IscsiArray, LoginRefused, SessionError
from storage_model.options.address import split_address
from storage_model.standards.iscsi_chap import decode_binary
from storage_model.standards.iscsi_pdu import LoginRequestPdu, Stage
from storage_model.standards.iscsi_stream import encode_pdu
from storage_model.standards.iscsi_text import format_text, parse_text

pytestmark = pytest.mark.sample("none")

HOST = "iqn.2026-11.org.example:host"
CHAP = ("user", "secret123456")
TIMEOUT_SECONDS = 30


async def discover(array: IscsiArray, digests: str = "None") -> str:
    """Return the target name from a discovery session that offers ``digests``."""
    chap = make_credentials(CHAP) if array.array.config.access else None
    parameters = LoginParameters(HOST, bytes(6), header_digest=digests, data_digest=digests, chap=chap)
    session = await IscsiSession.open(*split_address(array.address), parameters, TIMEOUT_SECONDS)
    try:
        return dict(await session.text({"SendTargets": "All"}, TIMEOUT_SECONDS))["TargetName"]
    finally:
        await session.logout()


async def begin_chap(array: IscsiArray) -> dict[str, str]:
    """Return the keys that the target sends up to its challenge."""
    reader, writer = await asyncio.open_connection(*split_address(array.address))
    keys: dict[str, str] = {}
    for pairs in {"InitiatorName": HOST, "TargetName": array.iqn, "AuthMethod": "CHAP"}, {"CHAP_A": "5"}:
        request = LoginRequestPdu(csg=Stage.SECURITY_NEGOTIATION, data=format_text(pairs))
        writer.writelines(encode_pdu(request, False, False))
        length = int.from_bytes((await reader.readexactly(48))[5:8])
        keys |= parse_text((await reader.readexactly(length + -length % 4))[:length])
    writer.close()
    await writer.wait_closed()
    return keys


@pytest.mark.parametrize("length", [32, 1024])
async def test_alias_and_challenge_are_as_configured(iscsi_array_factory: ArrayFactory, length: int) -> None:
    array = iscsi_array_factory(chap=CHAP, login={"TargetAlias": "Größe = 1, 2", "ChapChallengeLength": length})
    keys = await begin_chap(array)
    assert (keys["TargetAlias"], len(decode_binary(keys["CHAP_C"]))) == ("Größe = 1, 2", length)
    assert await discover(array) == array.iqn
    array.device().close()


async def test_discovery_digests_apply_only_to_discovery(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory(login={"DiscoveryHeaderDigest": "CRC32C", "DiscoveryDataDigest": "CRC32C"})
    assert await discover(array, "None,CRC32C") == array.iqn
    array.device()
    digests = [(each.negotiated["HeaderDigest"], each.negotiated["DataDigest"]) for each in array.sessions]
    assert digests == [("CRC32C", "CRC32C"), ("None", "None")]
    with pytest.raises(LoginRefused):
        await discover(array)


async def test_discovery_can_be_repeated_after_a_rejected_text_request(iscsi_array: IscsiArray) -> None:
    iscsi_array.fail(on="text", times=1)
    with pytest.raises(SessionError):
        await discover(iscsi_array)
    assert await discover(iscsi_array) == iscsi_array.iqn
    outcomes = [each.outcome for each in iscsi_array.requests if each.name == "TEXT"]
    assert outcomes == ["LONG OPERATION REJECT", "PROCESSED"] and iscsi_array.violations == []


async def test_held_text_request_is_answered_after_its_release(iscsi_array: IscsiArray) -> None:
    with iscsi_array.hold(on="text") as held:
        discovery = asyncio.create_task(discover(iscsi_array))
        await asyncio.to_thread(held.wait)
        assert iscsi_array.requests[-1].outcome == "in progress"
    assert await discovery == iscsi_array.iqn


@pytest.mark.parametrize("digest", ["header", "data"])
async def test_digest_fault_hits_only_a_discovery_with_digests(iscsi_array: IscsiArray, digest: str) -> None:
    fault = iscsi_array.fault(f"bad-digest={digest}", on="text")
    assert await discover(iscsi_array) == iscsi_array.iqn and fault.hits == 0
    with pytest.raises(SessionError, match="digest"):
        await discover(iscsi_array, "CRC32C")
