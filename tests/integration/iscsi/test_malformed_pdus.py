"""Protocol violations against one live array: each is rejected and logged, and other sessions are unaffected.

RFC 7143 defines the responses. The inputs draw on vulnerabilities of other targets: CVE-2011-0001, CVE-2013-2850,
CVE-2018-14633 and CVE-2021-28361.
"""

import random
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import replace
from ipaddress import IPv4Network

import pytest
import pytest_asyncio

from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.named_commands import build_command
from storage_model.standards.iscsi_pdu import (
    RESERVED_TAG,
    AsyncMessagePdu,
    DataInPdu,
    DataOutPdu,
    LoginRequestPdu,
    LoginResponsePdu,
    LoginStatus,
    LogoutRequestPdu,
    NopInPdu,
    NopOutPdu,
    R2TPdu,
    RejectPdu,
    RejectReason,
    ScsiCommandPdu,
    ScsiResponsePdu,
    SnackRequestPdu,
    TaskManagementRequestPdu,
    TaskManagementResponsePdu,
    TextRequestPdu,
    lun_to_bytes,
    sense_from_segment,
)
from storage_model.standards.iscsi_stream import EncodablePdu, RawPdu, encode_pdu
from storage_model.standards.iscsi_text import format_text
from tests.support.array_process import ArrayProcess, running_array
from tests.support.cdbs import read_cdb, write_cdb
from tests.support.raw_initiator import RUDE, RawInitiator

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.sample("none")]

LUN = lun_to_bytes(0)
TEST_UNIT_READY = ScsiCommandPdu(lun=LUN, cdb=bytes(16))
READ_ONE = ScsiCommandPdu(read=True, lun=LUN, cdb=read_cdb(0).ljust(16, b"\0"), expected_data_transfer_length=512)
ADDRESSES = IPv4Network("127.1.0.0/16").hosts()
FIRST_BURST = {"FirstBurstLength": "4096", "MaxBurstLength": "8192"}


def write(blocks: int, **fields: object) -> ScsiCommandPdu:
    cdb = write_cdb(0, blocks).ljust(16, b"\0")
    pdu = ScsiCommandPdu(write=True, lun=LUN, cdb=cdb, expected_data_transfer_length=512 * blocks)
    return replace(pdu, **fields)  # type: ignore[arg-type]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def array(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[ArrayProcess]:
    async with running_array(tmp_path_factory.mktemp("array")) as process:
        yield process


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def bystander(array: ArrayProcess) -> AsyncIterator[IscsiSession]:
    """A well-behaved session that must survive every test."""
    session = await array.connect("iqn.2026-11.org.example:bystander")
    yield session
    await session.logout()


@pytest_asyncio.fixture(autouse=True, loop_scope="module")
async def others_are_served(array: ArrayProcess, bystander: IscsiSession) -> AsyncIterator[None]:
    yield
    assert (await bystander.execute(0, *build_command("TEST UNIT READY"))).status == 0
    await array.assert_serving()
    assert "Traceback" not in array.log and "internal error" not in array.log


@pytest_asyncio.fixture(loop_scope="module")
async def client(array: ArrayProcess) -> AsyncIterator[RawInitiator]:
    """A connection that has not logged in.

    Each connection has its own source address, because the kernel reuses ports and log lines would be ambiguous.
    """
    async with RawInitiator.connection(array.address, str(next(ADDRESSES))) as initiator:
        yield initiator


def assert_logged(array: ArrayProcess, initiator: RawInitiator, *parts: str) -> None:
    """Assert that the connection has one log line, apart from login and logout, and that it contains ``parts``."""
    lines = array.log_of(initiator.name)
    assert len(lines) == 1, lines
    for part in parts:
        assert part in lines[0]


# Login phase


def _names(array: ArrayProcess) -> dict[str, str]:
    return {"InitiatorName": RUDE, "TargetName": array.iqn, "SessionType": "Normal"}


type Prelude = Callable[[RawInitiator, dict[str, str]], Sequence[EncodablePdu] | bytes]


def _login(**fields: object) -> Prelude:
    """Build one login request with the given BHS fields replaced."""
    return lambda initiator, names: [initiator.login_request(names, **fields)]


def _text(text: bytes, **fields: object) -> Prelude:
    """Build one login request with ``text`` after the initiator and target names."""
    return lambda initiator, names: [initiator.login_request({}, data=format_text(names) + text, **fields)]


def _only(text: bytes) -> Prelude:
    """Build one login request that contains only ``text``."""
    return lambda initiator, names: [initiator.login_request({}, data=text)]


def _two(first: bytes, second: bytes) -> Prelude:
    def make(initiator: RawInitiator, names: dict[str, str]) -> Sequence[EncodablePdu]:
        begin = initiator.login_request({}, data=format_text(names) + first, transit=False)
        return [begin, initiator.login_request({}, data=second)]

    return make


def _endless(text: bytes) -> Prelude:
    """Build login requests that all have the C bit set.

    The count is no more than the target reads, because unread data would cause a TCP reset that discards the response.
    """
    count = 9 if text else 65
    return lambda initiator, names: [initiator.login_request({}, data=text, cont=True, transit=False)] * count


def _random(initiator: RawInitiator, names: dict[str, str]) -> bytes:
    return random.Random(7143).randbytes(4096)


def _too_long(initiator: RawInitiator, names: dict[str, str]) -> bytes:
    bhs = initiator.login_request(names).encode_bhs()
    return bhs[:5] + (8193).to_bytes(3, "big") + bhs[8:] + bytes(8193)


def _longest_possible(initiator: RawInitiator, names: dict[str, str]) -> bytes:
    return b"\x43\x87\0\0\xff\xff\xff\xff" + bytes(40 + 255 * 4)


INITIATOR_ERROR = LoginStatus.INITIATOR_ERROR
MISSING = LoginStatus.MISSING_PARAMETER
LOGINS: dict[str, tuple[Prelude, LoginStatus | None, str]] = {
    "random bytes": (_random, None, ""),
    "http": (lambda i, n: b"GET /index.html HTTP/1.1\r\n" + b"Accept: */*\r\n" * 40, None, "data segment of"),
    "data segment too long": (_too_long, None, "data segment of 8193 bytes"),
    "longest data segment": (_longest_possible, None, "data segment of 16777215 bytes"),
    "command first": (lambda i, n: [TEST_UNIT_READY], LoginStatus.INVALID_DURING_LOGIN, "other than Login"),
    "unknown opcode first": (lambda i, n: b"\x1f" + bytes(47), LoginStatus.INVALID_DURING_LOGIN, "other than Login"),
    "a target's PDU first": (lambda i, n: [NopInPdu()], LoginStatus.INVALID_DURING_LOGIN, "other than Login"),
    "version 1 or later": (_login(version_min=1, version_max=2), LoginStatus.UNSUPPORTED_VERSION, "version 1"),
    "full feature at once": (_login(csg=3), INITIATOR_ERROR, "stage 3"),
    "stage 2": (_login(csg=2), INITIATOR_ERROR, "stage 2"),
    "to stage 2": (_login(nsg=2), INITIATOR_ERROR, "invalid next stage"),
    "backwards": (_login(nsg=0), INITIATOR_ERROR, "invalid next stage"),
    "transit and continue": (_login(cont=True), INITIATOR_ERROR, "T bit set with the C bit"),
    "unknown TSIH": (_login(tsih=4711), LoginStatus.SESSION_DOES_NOT_EXIST, "TSIH 4711"),
    "no text": (_only(b""), MISSING, "no InitiatorName"),
    "no initiator name": (_only(b"TargetName=x\0"), MISSING, "no InitiatorName"),
    "no target name": (_only(b"InitiatorName=iqn.2026-11.org.example:x\0"), MISSING, "no TargetName"),
    "unknown target": (_only(b"InitiatorName=a\0TargetName=b\0"), LoginStatus.NOT_FOUND, "unknown target name"),
    "long name": (_only(b"InitiatorName=" + b"a" * 224 + b"\0"), INITIATOR_ERROR, "not an iSCSI name"),
    "name of two lines": (_only(b"InitiatorName=a\nERROR\0TargetName=b\0"), INITIATOR_ERROR, "not an iSCSI name"),
    "session type": (
        _only(b"InitiatorName=a\0SessionType=Odd\0"),
        LoginStatus.SESSION_TYPE_NOT_SUPPORTED,
        "unknown SessionType",
    ),
    "no equals sign": (_text(b"HeaderDigest\0"), INITIATOR_ERROR, "key=value"),
    "empty key": (_text(b"=None\0"), INITIATOR_ERROR, "key=value"),
    "key of 64": (_text(b"K" * 64 + b"=1\0"), INITIATOR_ERROR, "63 bytes"),
    "value of 7 KiB": (_text(b"MaxBurstLength=" + b"9" * 7000 + b"\0InitialR2T=Perhaps\0"), None, ""),
    "key not ASCII": (_text("Schlüssel=1\0".encode()), INITIATOR_ERROR, "ASCII"),
    "value not UTF-8": (_text(b"TargetAlias=\xff\xfe\0"), INITIATOR_ERROR, "UTF-8"),
    "the same key twice": (_text(b"InitialR2T=No\0InitialR2T=Yes\0"), INITIATOR_ERROR, "twice"),
    "the same key again": (_two(b"X\n2026-01-01 ERROR pairvol: forged=1\0", b"X\n2026-01-01 ERROR pairvol: forged=1\0"),
                           INITIATOR_ERROR, "duplicate key"),
    "2000 keys": (_text(b"".join(b"K%d=\0" % index for index in range(1000))), INITIATOR_ERROR, "keys"),
    "100 keys": (_text(b"".join(b"X-%d=1\0" % index for index in range(100))), INITIATOR_ERROR, "too many keys"),
    "endless text": (_endless(b"A" * 8000), INITIATOR_ERROR, "exceeds the size or request limit"),
    "endless empty PDUs": (_endless(b""), INITIATOR_ERROR, "exceeds the size or request limit"),
    "length out of range": (_text(b"MaxRecvDataSegmentLength=1\0"), INITIATOR_ERROR, "MaxRecvDataSegmentLength"),
    "only CHAP": (_text(b"AuthMethod=CHAP\0", csg=0, nsg=1), LoginStatus.AUTHENTICATION_FAILURE, "authentication"),
    "full feature key": (_text(b"SendTargets=All\0"), INITIATOR_ERROR, "SendTargets"),
    "another ISID": (
        lambda i, n: [i.login_request(n, transit=False), i.login_request({}, isid=bytes(6))],
        INITIATOR_ERROR,
        "changes during login",
    ),
}  # fmt: skip


@pytest.mark.sample("one case")
@pytest.mark.parametrize("case", LOGINS)
async def test_malformed_login_is_rejected(case: str, array: ArrayProcess, client: RawInitiator) -> None:
    make, status, reason = LOGINS[case]
    sent = make(client, _names(array))
    if isinstance(sent, bytes):
        client.send_bytes(sent)
    else:
        client.send(*sent)
    if case == "value of 7 KiB":  # not a number: the key gets Reject and the login continues (§6.2)
        response = await client.expect(LoginResponsePdu)
        assert response.status == 0 and b"MaxBurstLength=Reject\0InitialR2T=Reject\0" in bytes(response.data)
        return
    received = await client.hung_up()
    assert_logged(array, client, reason)
    if status is None:
        assert all(isinstance(pdu, LoginResponsePdu) and pdu.status for pdu in received)
    else:
        last = received[-1]
        assert isinstance(last, LoginResponsePdu) and last.status == status and not last.transit
        assert f"status {status:04X}h" in array.log_of(client.name)[0]


async def test_pdu_before_the_final_login_response_closes_the_connection(
    array: ArrayProcess, client: RawInitiator
) -> None:
    """An initiator has to wait for the last Login Response before it sends anything else (§6.3)."""
    command = replace(TEST_UNIT_READY, itt=7, cmd_sn=client.cmd_sn)
    pieces = [*encode_pdu(client.login_request(_names(array))), *encode_pdu(command)]
    client.send_bytes(b"".join(bytes(piece) for piece in pieces))
    assert await client.hung_up() == []
    assert_logged(array, client, "before the final Login Response")


async def test_discovery_session_rejects_scsi_commands(array: ArrayProcess, client: RawInitiator) -> None:
    names = {"InitiatorName": RUDE, "SessionType": "Discovery"}
    client.send(client.login_request(names))
    assert (await client.expect(LoginResponsePdu)).status == 0
    client.command(TEST_UNIT_READY)
    assert (await client.expect(RejectPdu)).reason == RejectReason.COMMAND_NOT_SUPPORTED
    assert_logged(array, client, "discovery session")


# Full feature phase


async def assert_alive(initiator: RawInitiator) -> None:
    """Assert that the session still executes commands."""
    for _ in range(2):  # the first command may get the power-on unit attention
        itt = initiator.command(TEST_UNIT_READY)
        response = await initiator.expect(ScsiResponsePdu)
        assert response.itt == itt
    assert response.status == 0


def _numbered(initiator: RawInitiator, pdu: EncodablePdu) -> EncodablePdu:
    fields = {"itt": 0x4711, "cmd_sn": initiator.cmd_sn, "immediate": True}
    return replace(pdu, **fields)  # type: ignore[type-var]


REJECTED: dict[str, tuple[Callable[[RawInitiator], EncodablePdu], RejectReason]] = {
    "unknown opcode": (lambda i: RawPdu(b"\x1f\x80" + bytes(46), b"", b""), RejectReason.COMMAND_NOT_SUPPORTED),
    "vendor opcode": (lambda i: RawPdu(b"\x1c\x80" + bytes(46), b"", b"vendor"), RejectReason.COMMAND_NOT_SUPPORTED),
    "a target's Data-In": (lambda i: DataInPdu(itt=1, data=bytes(512)), RejectReason.COMMAND_NOT_SUPPORTED),
    "a target's R2T": (lambda i: R2TPdu(itt=1), RejectReason.COMMAND_NOT_SUPPORTED),
    "a target's message": (lambda i: AsyncMessagePdu(), RejectReason.COMMAND_NOT_SUPPORTED),
    "SNACK": (lambda i: SnackRequestPdu(), RejectReason.SNACK_REJECT),
    "second login": (lambda i: LoginRequestPdu(), RejectReason.PROTOCOL_ERROR),
    "reserved tag": (
        lambda i: replace(TEST_UNIT_READY, itt=RESERVED_TAG, cmd_sn=i.cmd_sn, immediate=True),
        RejectReason.INVALID_PDU_FIELD,
    ),
    "data without W bit": (
        lambda i: replace(TEST_UNIT_READY, itt=9, data=bytes(512), cmd_sn=i.cmd_sn, immediate=True),
        RejectReason.INVALID_PDU_FIELD,
    ),
    "logout reason": (lambda i: _numbered(i, LogoutRequestPdu(reason=77)), RejectReason.INVALID_PDU_FIELD),
    "text to be continued": (
        lambda i: _numbered(i, TextRequestPdu(ttt=5, data=b"SendTargets=All\0")),
        RejectReason.PROTOCOL_ERROR,
    ),
    "text without equals sign": (
        lambda i: _numbered(i, TextRequestPdu(data=b"SendTargets")),
        RejectReason.PROTOCOL_ERROR,
    ),
    "text too long": (lambda i: _numbered(i, TextRequestPdu(data=b"A=" + bytes(20_000))), RejectReason.PROTOCOL_ERROR),
}


@pytest.mark.parametrize("case", REJECTED)
async def test_invalid_pdu_gets_a_reject_and_the_session_survives(
    case: str, array: ArrayProcess, client: RawInitiator
) -> None:
    await client.log_in(array.iqn)
    make, reason = REJECTED[case]
    pdu = make(client)
    client.send(pdu)
    reject = await client.expect(RejectPdu)
    assert reject.reason == reason
    assert bytes(reject.data)[:48] == pdu.encode_bhs(), "a Reject carries the header (§11.17)"
    assert_logged(array, client, f"Reject {reason:02X}h")
    await assert_alive(client)


async def test_oversized_data_segment_closes_the_connection(array: ArrayProcess, client: RawInitiator) -> None:
    await client.log_in(array.iqn)
    client.send_bytes(b"\0\x80\0\0\0\x04\0\1" + bytes(40))
    assert await client.hung_up() == []
    assert_logged(array, client, "data segment of 262145 bytes")


@pytest.mark.parametrize(
    "ahs", [bytes(255 * 4), b"\xff" * 255 * 4, b"\0\1\x99\0", b"\0\0\1\0" * 4, b"\0\x11\1\0" + bytes(16)], ids=repr
)
async def test_invalid_additional_header_segment_does_not_end_the_session(
    ahs: bytes, array: ArrayProcess, client: RawInitiator
) -> None:
    """RFC 7143 §11.2.2. Each AHS is malformed or does not apply to TEST UNIT READY."""
    await client.log_in(array.iqn)
    itt = client.command(TEST_UNIT_READY, ahs=ahs)
    response = await client.receive()
    assert isinstance(response, RejectPdu) or (isinstance(response, ScsiResponsePdu) and response.itt == itt)
    await assert_alive(client)


async def test_data_out_without_a_task_is_ignored(array: ArrayProcess, client: RawInitiator) -> None:
    """An abort or a reset may have ended the task, so this is not a protocol error."""
    await client.log_in(array.iqn)
    client.send(DataOutPdu(final=True, lun=LUN, itt=0x4711, ttt=3, data=bytes(512)))
    await assert_alive(client)
    assert array.log_of(client.name) == []


async def test_data_out_with_a_wrong_target_transfer_tag_is_rejected(array: ArrayProcess, client: RawInitiator) -> None:
    await client.log_in(array.iqn, InitialR2T="Yes", ImmediateData="No")
    await assert_alive(client)
    itt = client.command(write(1))
    r2t = await client.expect(R2TPdu)
    wrong = DataOutPdu(final=True, lun=LUN, itt=itt, ttt=r2t.ttt + 1, data=bytes(512))
    client.send(wrong)
    assert (await client.expect(RejectPdu)).reason == RejectReason.PROTOCOL_ERROR
    assert_logged(array, client, "Target Transfer Tag")
    client.send(replace(wrong, ttt=r2t.ttt))  # the task is unaffected
    assert (await client.expect(ScsiResponsePdu)).status == 0


@pytest.mark.parametrize(
    ("changes", "asc_ascq"),
    [
        ({"data_sn": 5}, 0x4705),
        ({"buffer_offset": 1024}, 0x0C0D),
        ({"data": bytes(513)}, 0x0C0D),
        ({"data": bytes(256)}, 0x0C0D),
        ({"buffer_offset": 0xFFFFFFFF}, 0x0C0D),
    ],
    ids=["DataSN", "offset", "too much", "too little", "far away"],
)
async def test_data_out_that_does_not_match_the_r2t_fails_the_command(
    changes: dict[str, object], asc_ascq: int, array: ArrayProcess, client: RawInitiator
) -> None:
    await client.log_in(array.iqn, InitialR2T="Yes", ImmediateData="No")
    await assert_alive(client)
    itt = client.command(write(1))
    r2t = await client.expect(R2TPdu)
    right = DataOutPdu(final=True, lun=LUN, itt=itt, ttt=r2t.ttt, data=bytes(512))
    client.send(replace(right, **changes))  # type: ignore[arg-type]
    await expect_sense(client, itt, asc_ascq)
    await assert_alive(client)


async def expect_sense(initiator: RawInitiator, itt: int, asc_ascq: int) -> None:
    response = await initiator.expect(ScsiResponsePdu)
    assert (response.itt, response.status) == (itt, 2)
    sense = sense_from_segment(response.data)
    assert (sense[2] & 0xF, int.from_bytes(sense[12:14])) == (0xB, asc_ascq)


@pytest.mark.parametrize("length", [4097, 8192, 70_000])
async def test_immediate_data_beyond_the_first_burst_fails_the_command(
    length: int, array: ArrayProcess, client: RawInitiator
) -> None:
    await client.log_in(array.iqn, **FIRST_BURST)
    await assert_alive(client)
    itt = client.command(write(200), data=bytes(length))
    await expect_sense(client, itt, 0x0C0D)
    await assert_alive(client)


async def test_immediate_data_that_was_not_negotiated_fails_the_command(
    array: ArrayProcess, client: RawInitiator
) -> None:
    await client.log_in(array.iqn, ImmediateData="No")
    await assert_alive(client)
    await expect_sense(client, client.command(write(1), data=bytes(512)), 0x0C0C)
    await assert_alive(client)


async def test_unsolicited_data_that_was_not_negotiated_fails_the_command(
    array: ArrayProcess, client: RawInitiator
) -> None:
    await client.log_in(array.iqn, InitialR2T="Yes", ImmediateData="No")
    await assert_alive(client)
    itt = client.command(write(1), final=False)
    client.send(DataOutPdu(final=True, lun=LUN, itt=itt, data=bytes(512)))
    await expect_sense(client, itt, 0x0C0C)
    await assert_alive(client)


async def test_task_tag_in_use_is_rejected(array: ArrayProcess, client: RawInitiator) -> None:
    await client.log_in(array.iqn, InitialR2T="Yes", ImmediateData="No")
    await assert_alive(client)
    itt = client.command(write(1))
    r2t = await client.expect(R2TPdu)
    client.itt -= 1
    assert client.command(TEST_UNIT_READY) == itt
    assert (await client.expect(RejectPdu)).reason == RejectReason.TASK_IN_PROGRESS
    client.send(DataOutPdu(final=True, lun=LUN, itt=itt, ttt=r2t.ttt, data=bytes(512)))
    assert (await client.expect(ScsiResponsePdu)).status == 0


@pytest.mark.parametrize("distance", [-1, 1_000, 1 << 31])
async def test_command_numbers_outside_of_the_window_are_ignored(
    distance: int, array: ArrayProcess, client: RawInitiator
) -> None:
    """RFC 7143 §4.2.2.1. The next command inside the window is executed."""
    await client.log_in(array.iqn)
    await assert_alive(client)
    client.send(replace(TEST_UNIT_READY, itt=0x4711, cmd_sn=client.cmd_sn + distance & 0xFFFFFFFF))
    await assert_alive(client)


async def test_header_digest_error_closes_the_connection(array: ArrayProcess, client: RawInitiator) -> None:
    assert (await client.log_in(array.iqn, HeaderDigest="CRC32C"))["HeaderDigest"] == "CRC32C"
    await assert_alive(client)
    header = bytes(encode_pdu(replace(TEST_UNIT_READY, itt=9, cmd_sn=client.cmd_sn), header_digest=True)[0])
    client.send_bytes(header[:20] + b"\xee" + header[21:])
    assert await client.hung_up() == []
    assert_logged(array, client, "header digest")


async def test_data_digest_error_gets_a_reject(array: ArrayProcess, client: RawInitiator) -> None:
    await client.log_in(array.iqn, DataDigest="CRC32C")
    await assert_alive(client)
    pdu = NopOutPdu(immediate=True, itt=0x4711, cmd_sn=client.cmd_sn, data=b"ping")
    header, data, digest = (bytes(part) for part in encode_pdu(pdu, data_digest=True))
    client.send_bytes(header + b"pong" + digest)
    assert (await client.expect(RejectPdu)).reason == RejectReason.DATA_DIGEST_ERROR
    assert data != b"pong"
    assert_logged(array, client, "data digest")
    await assert_alive(client)


@pytest.mark.parametrize("function", [0, 9, 127])
async def test_unknown_task_management_function_is_not_supported(
    function: int, array: ArrayProcess, client: RawInitiator
) -> None:
    await client.log_in(array.iqn)
    client.send(TaskManagementRequestPdu(True, function, LUN, 0x4711, cmd_sn=client.cmd_sn))
    response = await client.expect(TaskManagementResponsePdu)
    assert (response.itt, response.response) == (0x4711, 5)
    await assert_alive(client)


async def test_array_survives_a_disconnect_in_the_middle_of_a_pdu(array: ArrayProcess) -> None:
    """The connection closes at every 97th byte of a stream with a login, a write and a read."""
    async with RawInitiator.connection(array.address) as whole:
        pdus: list[EncodablePdu] = [
            whole.login_request(_names(array)),
            replace(write(4, data=bytes(1024)), itt=1, cmd_sn=1),
            READ_ONE,
        ]
        stream = b"".join(bytes(part) for pdu in pdus for part in encode_pdu(pdu))
    for length in range(1, len(stream), 97):
        async with RawInitiator.connection(array.address) as initiator:
            initiator.send_bytes(stream[:length])
            await initiator.finish()


async def test_array_survives_randomly_corrupted_sessions(array: ArrayProcess) -> None:
    """One to four bytes of a valid session are changed. Fixed seeds make failures reproducible."""
    for seed in range(400):
        rng = random.Random(seed)
        async with RawInitiator.connection(array.address) as initiator:
            pdus: list[EncodablePdu] = [
                initiator.login_request(_names(array)),
                replace(TEST_UNIT_READY, itt=1, cmd_sn=1),
                replace(write(2, data=bytes(512), final=False), itt=2, cmd_sn=2),
                DataOutPdu(final=True, lun=LUN, itt=2, buffer_offset=512, data=bytes(512)),
                replace(READ_ONE, itt=3, cmd_sn=3),
                TaskManagementRequestPdu(True, 1, LUN, 4, 2, cmd_sn=4),
                TextRequestPdu(itt=5, cmd_sn=4, data=b"SendTargets=\0"),
                NopOutPdu(itt=6, cmd_sn=5, data=b"ping"),
                LogoutRequestPdu(itt=7, cmd_sn=6),
            ]
            first = 1 if seed % 3 else 0  # two seeds in three leave the login intact
            parts = [b"".join(bytes(part) for part in encode_pdu(pdu)) for pdu in pdus]
            stream = bytearray(b"".join(parts))
            for _ in range(rng.randint(1, 4)):
                stream[rng.randrange(len(parts[0]) * first, len(stream))] = rng.randrange(256)
            cut = len(parts[0]) if first else 0
            initiator.send_bytes(bytes(stream[:cut]))
            if first:
                await initiator.expect(LoginResponsePdu)
            initiator.send_bytes(bytes(stream[cut:]))
            await initiator.finish()
            if seed % 10 == 0:
                await array.assert_serving()
