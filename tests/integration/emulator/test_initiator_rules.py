"""Each rule of the initiator checks, broken by the built-in initiator against a running array."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

import pytest

from initiator_shim.device import Rewrite
from initiator_shim.named_commands import build_command
from pairvol.testing import ArrayFactory, Device, IscsiArray, SessionError, TaskFunction, VpdPage
from storage_model.standards import iscsi_pdu as pdus
from storage_model.standards.iscsi_pdu import DataOutPdu, LoginRequestPdu, NopOutPdu, Pdu, ScsiCommandPdu
from storage_model.standards.iscsi_stream import encode_pdu
from storage_model.standards.scsi_pages import unmap_parameter_list
from target.emulator.checks import observer
from target.emulator.checks.rules import Rule
from target.testing.harness.waiting import wait_until

pytestmark = pytest.mark.sample("none")

type Action = Callable[[IscsiArray, Device], object]
SMALL_BURSTS = {"FirstBurstLength": 2048, "MaxBurstLength": 2048, "MaxRecvDataSegmentLength": 1024}
MUTUAL_CHAP = "host", "secret-of-the-host", "array", "secret-of-the-array"
CHALLENGE = bytes(range(32))
LUN_1 = pdus.lun_to_bytes(1)
TaskRequest = pdus.TaskManagementRequestPdu


def send(command: str, **arguments: Any) -> Action:
    return lambda array, device: device.submit(command, **arguments)


WRITE = send("WRITE(10)", write=bytes(6144))  # immediate data, unsolicited data, and two R2Ts
NO_DATA = send("TEST UNIT READY")


def unmap(*lengths: int) -> Action:
    return send("UNMAP", write=unmap_parameter_list((0, length) for length in lengths))


def manage(function: TaskFunction) -> Action:
    return lambda array, device: device.task_management(function)


def hold_two_commands(array: IscsiArray, device: Device) -> None:
    array.hold(on="any")
    device.submit("TEST UNIT READY")
    device.send("TEST UNIT READY", timeout=0.05)


def request_logout(array: IscsiArray, device: Device) -> None:
    array.array.portal.limits = replace(array.array.portal.limits, logout_timeout=1)
    array.port(1).redirect("127.0.0.1:1")


def write_and_disconnect(array: IscsiArray, device: Device) -> None:
    WRITE(array, device)
    device.ping()
    array.drop_sessions()


def on(kind: type[Pdu], rewrite: Callable[[Any], Any], when: Callable[[Any], object] = lambda pdu: True) -> Rewrite:
    return lambda pdu: rewrite(pdu) if isinstance(pdu, kind) and when(pdu) else pdu


def change(kind: type[Pdu], when: Callable[[Any], object] = lambda pdu: True, **fields: Any) -> Rewrite:
    return on(kind, lambda pdu: replace(pdu, **fields), when)


def edit_text(old: bytes, new: bytes) -> Rewrite:
    return on(LoginRequestPdu, lambda pdu: replace(pdu, data=pdu.data.replace(old, new)))


def flip_bit(kind: type[Pdu], at: int, *, digests: bool = False) -> Rewrite:
    def flip(pdu: Pdu) -> bytes:
        encoded = bytearray().join(encode_pdu(pdu, digests, digests))
        encoded[at] ^= 1
        return bytes(encoded)

    return on(kind, flip)


def is_solicited(pdu: DataOutPdu) -> bool:
    return pdu.ttt != pdus.RESERVED_TAG


def command_beside(pdu: pdus.LogoutRequestPdu) -> Pdu:
    return ScsiCommandPdu(immediate=True, itt=99, cmd_sn=pdu.cmd_sn, exp_stat_sn=pdu.exp_stat_sn)


def split_after_one_byte(pdu: DataOutPdu) -> list[Pdu]:
    rest = replace(pdu, data=pdu.data[1:], data_sn=1, buffer_offset=pdu.buffer_offset + 1)
    return [replace(pdu, data=pdu.data[:1], final=False), rest]


def reflect_challenge(pdu: LoginRequestPdu) -> Pdu:
    return replace(pdu, data=bytes(pdu.data) + f"CHAP_I=1\0CHAP_C=0x{CHALLENGE.hex()}\0".encode())


def send_text(*texts: bytes) -> Rewrite:
    """Replace each command by Text Requests, which are sent together."""

    def encode(pdu: ScsiCommandPdu) -> bytes:
        first = pdus.TextRequestPdu(immediate=True, cmd_sn=pdu.cmd_sn)
        requests = (replace(first, itt=90 + number, data=text) for number, text in enumerate(texts))
        return b"".join(part for each in requests for part in encode_pdu(each))

    return on(ScsiCommandPdu, encode)


def send_vendor_key_in_discovery(pdu: Pdu) -> Any:
    is_login = isinstance(pdu, LoginRequestPdu)
    rewrite = edit_text(b"=Normal", b"=Discovery") if is_login else send_text(b"X-org.example.a=1\0")
    return rewrite(pdu)


def retry_with_another_cdb(pdu: ScsiCommandPdu) -> list[Pdu]:
    return [pdu, replace(pdu, cdb=build_command("PREVENT ALLOW MEDIUM REMOVAL").cdb.ljust(16, b"\0"))]


def reuse_tag_during_reset(pdu: ScsiCommandPdu) -> bytes:
    reset = TaskRequest(function=TaskFunction.LOGICAL_UNIT_RESET, itt=99, cmd_sn=pdu.cmd_sn + 1)
    return b"".join(each.encode_bhs() for each in (pdu, reset, replace(pdu, cmd_sn=pdu.cmd_sn + 1)))


def reinstate_at_once(array: IscsiArray, device: Device) -> None:
    array.drop_sessions()
    Device(array.url, device.initiator_name, isid=device.isid).close()


@dataclass
class Case:
    """A mistake that breaks ``rule`` and no other. ``detail`` is part of the report."""

    rule: Rule
    detail: str
    rewrite: Rewrite = lambda pdu: pdu
    act: Action = WRITE
    login: Mapping[str, int | bool] = field(default_factory=dict)
    chap: tuple[str, ...] | None = None
    digests: bool = False


# fmt: off
CASES = [
    Case(Rule.OPCODE, "is 20h", on(ScsiCommandPdu, lambda pdu: [pdu, pdus.NopInPdu()]), NO_DATA),
    Case(Rule.RESERVED_FIELD, "byte 2 is 01h instead of 00h", flip_bit(ScsiCommandPdu, 2)),
    Case(Rule.RESERVED_FIELD, "ATTR is 7", change(ScsiCommandPdu, attribute=7)),
    Case(Rule.RESERVED_FIELD, "ISID ff", change(LoginRequestPdu, isid=b"\xff" * 6)),
    Case(Rule.UNUSED_FIELD, "in unsolicited data", change(DataOutPdu, lambda pdu: not is_solicited(pdu), lun=LUN_1)),
    Case(Rule.UNUSED_FIELD, "NSG is 1", change(LoginRequestPdu, lambda pdu: not pdu.transit, nsg=1), chap=MUTUAL_CHAP),
    Case(Rule.UNUSED_FIELD, "RefCmdSN is 5", change(TaskRequest, ref_cmd_sn=5), manage(TaskFunction.ABORT_TASK_SET)),
    Case(Rule.PADDING, "not zero", flip_bit(ScsiCommandPdu, -1), send("MODE SELECT(6)", write=b"\0")),
    Case(Rule.AHS, "AHSType 03h is reserved", change(ScsiCommandPdu, ahs=bytes.fromhex("0001 03 00")), NO_DATA),
    Case(Rule.DIGEST, "header digest", flip_bit(ScsiCommandPdu, 48, digests=True), digests=True),
    Case(Rule.DIGEST, "data digest", flip_bit(DataOutPdu, -1, digests=True), digests=True),
    Case(Rule.SEGMENT_LENGTH, "is 1028, but", change(ScsiCommandPdu, data=bytes(1028))),
    Case(Rule.LOGIN_ORDER, "before the first Login Request", on(LoginRequestPdu, lambda pdu: NopOutPdu())),
    Case(Rule.LOGIN_ORDER, "without waiting", on(LoginRequestPdu, lambda pdu: b"".join(encode_pdu(pdu)) * 2)),
    Case(Rule.LOGIN_ORDER, "before the login had reached the full feature phase",
         on(LoginRequestPdu, lambda pdu: pdus.LogoutRequestPdu(), lambda pdu: pdu.csg)),
    Case(Rule.LOGIN_ORDER, "already complete", on(ScsiCommandPdu, lambda pdu: [pdu, LoginRequestPdu()]), NO_DATA),
    Case(Rule.LOGIN_STAGE, "NSG is 2", change(LoginRequestPdu, nsg=2)),
    Case(Rule.LOGIN_STAGE, "CSG is 0 instead of 1", change(LoginRequestPdu, csg=0)),
    Case(Rule.LOGIN_FIELDS, "CID changed from 0 to 9", change(LoginRequestPdu, lambda pdu: pdu.csg, cid=9)),
    Case(Rule.LOGIN_FIELDS, "is 0 to 1", change(LoginRequestPdu, version_max=1)),
    Case(Rule.LOGIN_IMMEDIATE, "the I bit is 0", change(LoginRequestPdu, immediate=False)),
    Case(Rule.LOGIN_NAMES, "TargetName is missing", edit_text(b"TargetName", b"InitiatorAlias")),
    Case(Rule.NAME_FORMAT, "InitiatorName has the character '_'", edit_text(b"host-a", b"host_a")),
    Case(Rule.TEXT_FORMAT, "NUL", on(LoginRequestPdu, lambda pdu: replace(pdu, data=pdu.data[:-1]))),
    Case(Rule.TEXT_FORMAT, "not key=value", edit_text(b"MaxConnections=", b"MaxConnections")),
    Case(Rule.TEXT_SEQUENCE, "the C bit", change(LoginRequestPdu, cont=True)),
    Case(Rule.TEXT_SEQUENCE, "TTT 5h", on(ScsiCommandPdu, lambda pdu: pdus.TextRequestPdu(ttt=5, cmd_sn=1)), NO_DATA),
    Case(Rule.TEXT_OVERLAP, "before the response", send_text(b"SendTargets=\0", b"SendTargets=\0"), NO_DATA),
    Case(Rule.EMPTY_REQUEST, "without text", send_text(b""), NO_DATA),
    Case(Rule.KEY_REPEATED, "as 0, and again as 1", edit_text(b"MaxConnections", b"DefaultTime2Wait")),
    Case(Rule.KEY_STAGE, "AuthMethod is not allowed in stage 1", change(LoginRequestPdu, csg=1, nsg=3)),
    Case(Rule.KEY_STAGE, "only by targets", edit_text(b"MaxConnections", b"TargetAlias")),
    Case(Rule.KEY_VALUE, "'0'; it must be a number from 1", edit_text(b"MaxConnections=1", b"MaxConnections=0")),
    Case(Rule.KEY_VALUE, "MaxBurstLength is 4096", edit_text(b"MaxBurstLength=262144", b"MaxBurstLength=4096")),
    Case(Rule.KEY_ANSWER, "2048 and not answered", edit_text(b"MaxBurstLength=262144\0", b"")),
    Case(Rule.VENDOR_KEY, "X-org.example.a was sent in a discovery session", send_vendor_key_in_discovery, NO_DATA),
    Case(Rule.CHAP_ENCODING, "CHAP_R is neither", edit_text(b"CHAP_R=0x", b"CHAP_R=x"), chap=MUTUAL_CHAP),
    Case(Rule.CHAP_KEYS, "CHAP_N is missing", edit_text(b"CHAP_N=host\0", b""), chap=MUTUAL_CHAP),
    Case(Rule.CHAP_KEYS, "without 5", edit_text(b",5,", b","), chap=MUTUAL_CHAP),
    Case(Rule.CHAP_CHALLENGE, "CHAP_C", on(LoginRequestPdu, reflect_challenge, lambda pdu: b"CHAP_R" in pdu.data),
         chap=MUTUAL_CHAP[:2]),
    Case(Rule.DISCOVERY_REQUEST, "discovery", edit_text(b"=Normal", b"=Discovery"), NO_DATA),
    Case(Rule.CMD_SN, "CmdSN is 3 instead of 1", change(ScsiCommandPdu, cmd_sn=3)),
    Case(Rule.CMD_SN, "CmdSN is 0 instead of 1", change(NopOutPdu, cmd_sn=0), lambda array, device: device.ping()),
    Case(Rule.CMD_WINDOW, "but MaxCmdSN is",
         on(ScsiCommandPdu, lambda pdu: b"".join(replace(pdu, itt=n, cmd_sn=n).encode_bhs() for n in range(1, 300))),
         NO_DATA),
    Case(Rule.EXP_STAT_SN, "ExpStatSN", on(ScsiCommandPdu, lambda pdu: replace(pdu, exp_stat_sn=pdu.exp_stat_sn + 1))),
    Case(Rule.TASK_TAG, "1h is still in use", change(ScsiCommandPdu, itt=1), hold_two_commands),
    Case(Rule.TASK_TAG, "reserved", change(ScsiCommandPdu, itt=pdus.RESERVED_TAG), NO_DATA),
    Case(Rule.TASK_REFERENCE, "RefCmdSN is 0 instead of 2", change(TaskRequest, ref_cmd_sn=0), hold_two_commands),
    Case(Rule.TASK_REFERENCE, "is 0h", change(TaskRequest, referenced_task_tag=0), manage(TaskFunction.ABORT_TASK_SET)),
    Case(Rule.RETRY_CHANGED, "CDB) changed from 00", on(ScsiCommandPdu, retry_with_another_cdb), NO_DATA),
    Case(Rule.ABORT_PENDING, "was reused before", on(ScsiCommandPdu, reuse_tag_during_reset), NO_DATA),
    Case(Rule.COMMAND_FLAGS, "the F bit", change(ScsiCommandPdu, final=False), NO_DATA),
    Case(Rule.COMMAND_FLAGS, "WRITE(10) has R=1 and W=0", act=send("WRITE(10)", read=512)),
    Case(Rule.EXPECTED_LENGTH, "transfers 1024 bytes", act=send("READ(10)", blocks=2, read=512)),
    Case(Rule.UNSOLICITED_DATA, "InitialR2T is Yes", change(ScsiCommandPdu, final=False), login={"InitialR2T": True}),
    Case(Rule.UNSOLICITED_DATA, "ImmediateData is No", change(ScsiCommandPdu, data=bytes(512)),
         login={"InitialR2T": True, "ImmediateData": False}),
    Case(Rule.FIRST_BURST, "has 2048 bytes, but FirstBurstLength is 1536", change(DataOutPdu, data=bytes(1024)),
         login={"FirstBurstLength": 1536}),
    Case(Rule.BURST_LENGTH, "ends at byte 1536 instead of 2048",
         change(DataOutPdu, lambda pdu: pdu.final, data=bytes(512))),
    Case(Rule.DATA_TAGS, "LUN", change(DataOutPdu, is_solicited, lun=LUN_1)),
    Case(Rule.DATA_TAGS, "TTT 63h", change(DataOutPdu, is_solicited, ttt=99)),
    Case(Rule.DATA_TAGS, "ITT 63h", change(DataOutPdu, itt=99)),
    Case(Rule.DATA_ORDER, "DataSN is 0 instead of 1", change(DataOutPdu, data_sn=0)),
    Case(Rule.DATA_ORDER, "Buffer Offset is 0 instead of 1024", change(DataOutPdu, buffer_offset=0)),
    Case(Rule.DATA_ALIGNMENT, "is 1 ", on(DataOutPdu, split_after_one_byte, lambda pdu: not is_solicited(pdu))),
    Case(Rule.R2T_UNANSWERED, "no final reply", on(DataOutPdu, lambda pdu: [], is_solicited), write_and_disconnect),
    Case(Rule.NOP_FIELDS, "LUN", change(NopOutPdu, lun=LUN_1), lambda array, device: array.ping()),
    Case(Rule.NOP_FIELDS, "the I bit", change(NopOutPdu, immediate=False), lambda array, device: array.ping()),
    Case(Rule.NOP_FIELDS, "TTT 0h", change(NopOutPdu, ttt=0), lambda array, device: device.ping()),
    Case(Rule.PING_UNANSWERED, "TTT 1h", on(NopOutPdu, lambda pdu: []), lambda array, device: array.ping(0.05)),
    Case(Rule.LOGOUT_IGNORED, "in 1 s", on(pdus.LogoutRequestPdu, lambda pdu: []), request_logout),
    Case(Rule.LOGOUT_DELAYED, "ExpStatSN", on(pdus.LogoutRequestPdu, lambda pdu: [command_beside(pdu), pdu]),
         request_logout),
    Case(Rule.AFTER_LOGOUT, "follows", on(pdus.LogoutRequestPdu, lambda pdu: [pdu, command_beside(pdu)]),
         lambda array, device: device.close()),
    Case(Rule.TIME2WAIT, "DefaultTime2Wait is 3600", act=reinstate_at_once, login={"DefaultTime2Wait": 3600}),
    Case(Rule.ACA, "NACA", act=send("00 00 00 00 00 04")),
    Case(Rule.CDB_RESERVED, "byte 1 of TEST UNIT READY has the reserved bits 20h", act=send("00 20 00 00 00 00")),
    Case(Rule.INQUIRY_PAGE, "83h", act=send("INQUIRY", evpd=False, page_code=VpdPage.DEVICE_IDENTIFICATION, read=255)),
    Case(Rule.LBA_RANGE, "2 blocks at LBA 2097151", act=send("READ(10)", lba=2097151, blocks=2)),
    Case(Rule.TRANSFER_LIMIT, "is 65536, but READ(12) has 65537",
         act=send("READ(12)", blocks=65537)),
    Case(Rule.UNMAP_LIMIT, "LBA COUNT is 1048576, but UNMAP has 1048577", act=unmap(1 << 20, 1)),
    Case(Rule.UNMAP_LIMIT, "DESCRIPTOR COUNT is 256, but UNMAP has 257", act=unmap(*[1] * 257)),
    Case(Rule.WRITE_SAME_LIMIT, "has 262145", act=send("WRITE SAME(16)", blocks=262145, write=bytes(512))),
    Case(Rule.WRITE_SAME_LIMIT, "WSNZ", act=send("WRITE SAME(10)", blocks=0, write=bytes(512))),
]
# fmt: on


def test_every_rule_has_a_case() -> None:
    assert {case.rule for case in CASES} == set(Rule)


@pytest.mark.parametrize("case", CASES, ids=lambda case: str(case.rule))
async def test_mistake_is_reported_under_its_rule(
    iscsi_array_factory: ArrayFactory, monkeypatch: pytest.MonkeyPatch, case: Case
) -> None:
    if case.rule in (Rule.PING_UNANSWERED, Rule.R2T_UNANSWERED):
        monkeypatch.setattr(observer, "REPLY_SECONDS", 0)
    if case.rule is Rule.CHAP_CHALLENGE:
        monkeypatch.setattr("os.urandom", lambda count: CHALLENGE[:count])
    array = iscsi_array_factory("1GiB", login={**SMALL_BURSTS, **case.login}, chap=case.chap)
    with suppress(SessionError):
        case.act(array, array.device(rewrite=case.rewrite, digests=case.digests))
    await wait_until(lambda: bool(array.violations), what="a violation")
    array.drop_sessions()
    assert {each.rule for each in array.violations} == {str(case.rule)}, array.violations
    assert case.detail in array.violations[0].detail


@pytest.mark.parametrize("digests", [False, True])
@pytest.mark.parametrize("login", [{}, {"InitialR2T": True}, {"ImmediateData": False}], ids=str)
def test_built_in_initiator_breaks_no_rule(
    iscsi_array_factory: ArrayFactory, login: dict[str, bool], digests: bool
) -> None:
    array = iscsi_array_factory(["1M", "1GiB"], login={**SMALL_BURSTS, **login}, chap=MUTUAL_CHAP)
    with array.device(lun=1, digests=digests) as device:
        last_block = send("READ(10)", lba=2097151)
        replies: list[Any] = [act(array, device) for act in (*[WRITE] * 150, last_block, unmap(*[4096] * 256))]
        assert all(each.result().is_good for each in replies)
        assert array.ping()
        with suppress(SessionError):
            hold_two_commands(array, device)
        for function in (TaskFunction.LOGICAL_UNIT_RESET, TaskFunction.TARGET_WARM_RESET):
            WRITE(array, device)
            device.task_management(function)
    assert array.violations == []


@pytest.mark.parametrize(
    "fault", ["fail", "busy", "hang", "lose-reply", "disconnect", "bad-digest=header", "bad-digest=data"]
)
def test_injected_fault_causes_no_report(iscsi_array_factory: ArrayFactory, fault: str) -> None:
    array = iscsi_array_factory(login=SMALL_BURSTS)
    injected = array.fault(fault, on="read", times=1)
    with array.device(digests=True) as device, suppress(SessionError):
        for _ in range(2):
            WRITE(array, device)
            device.send("READ(10)", blocks=8, timeout=0.2)
    assert injected.hits == 1
    assert array.violations == []
