"""The results of the initiator checks in the fixtures, over HTTP and with --strict; libiscsi and QEMU under them."""

import json
import socket
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from pairvol.testing import ActiveActivePair, ArrayFactory, ArrayPair, IscsiArray, Reserve6, UserError, VpdPage
from storage_model.protocol.pair_cdb import ADMIN_INITIATOR_NAME
from storage_model.standards import iscsi_pdu as pdus
from storage_model.standards.iscsi_stream import encode_pdu
from storage_model.standards.iscsi_text import format_text
from storage_model.standards.scsi_pages import vpd_page
from target.emulator.checks.observer import ConnectionObserver
from target.scsi.unit.limits import BlockLimits
from target.testing.harness.waiting import wait_until
from tests.support.array_command import run
from tests.support.client_tools import patterned, run_tool

pytestmark = pytest.mark.sample("none")

BREAKS_MUST = "12 00 83 0200 00"
BREAKS_SHOULD = "28 00 00000000 00 0002 00"
CLIENT = """
import os, sys, urllib.request
from pairvol.testing import Device
with Device(os.environ["ISCSI_URL"], "iqn.2026-11.org.example:client", clear_unit_attention=False) as device:
    device.send(sys.argv[1], read=512)
for path in ("/violations", "/sessions"):
    print(urllib.request.urlopen(os.environ["PAIRVOL_CONTROL"] + path).read().decode().replace("\\n", ""))
sys.exit(int(sys.argv[2]))
"""


def test_repeats_are_counted_and_rules_can_be_tolerated(iscsi_array: IscsiArray) -> None:
    for cdb in (BREAKS_MUST, BREAKS_SHOULD, BREAKS_MUST):
        iscsi_array.device().send(cdb, read=512)
    must, should = iscsi_array.violations
    assert str(must) == (
        "inquiry-page (MUST, SPC-4 6.6.1): iqn.2026-11.org.pairvol:host-a: SCSI Command:"
        " PAGE CODE is 83h without EVPD (2 times)"
    )
    assert bytes.fromhex(must.header)[32:38] == bytes.fromhex(BREAKS_MUST)
    iscsi_array.tolerate("inquiry-page")
    assert iscsi_array.violations == [should] and should.level == "SHOULD"
    with pytest.raises(UserError, match="no rule is named 'ExpStatSN': did you mean exp-stat-sn"):
        iscsi_array.tolerate("ExpStatSN")


async def test_ended_session_keeps_its_keys_without_the_chap_response(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory(login={"MaxBurstLength": 4096}, chap=("user", "secret123456"))
    array.device().close()
    await wait_until(lambda: array.sessions[0].has_ended, what="the end of the session")
    (session,) = array.sessions
    assert (session.offered["MaxBurstLength"], session.negotiated["MaxBurstLength"]) == ("262144", "4096")
    assert (session.negotiated["AuthMethod"], session.offered["CHAP_R"]) == ("CHAP", "(hidden)")


def test_array_without_records_runs_no_check(
    iscsi_array_factory: ArrayFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(ConnectionObserver, "__init__")
    array = iscsi_array_factory(record=False)
    array.device().ping()
    with pytest.raises(UserError, match="omit record=False"):
        _ = array.violations


@pytest.mark.parametrize("method", ["observe_initiator", "observe_target", "close"])
def test_bug_in_the_checks_is_logged_and_spares_the_connection(
    iscsi_array: IscsiArray, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, method: str
) -> None:
    monkeypatch.setattr(ConnectionObserver, method, lambda *_: 1 / 0)
    assert iscsi_array.device().send("TEST UNIT READY").is_good
    iscsi_array.drop_sessions()
    assert caplog.text.count("internal error in the initiator checks") == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "cdb", "own_status", "status", "output"),
    [
        ("--strict", BREAKS_MUST, 0, 3, "pairvol: error: inquiry-page"),
        ("--strict", BREAKS_MUST, 7, 7, "pairvol: error: inquiry-page"),
        ("--strict", BREAKS_SHOULD, 0, 0, "pairvol: warning: expected-length"),
        ("--strict --tolerate inquiry-page", BREAKS_MUST, 0, 0, ""),
        ("", BREAKS_MUST, 0, 0, ""),
    ],
)
def test_strict_fails_only_for_a_must_rule(options: str, cdb: str, own_status: int, status: int, output: str) -> None:
    done = run("run", *options.split(), "--", sys.executable, "-c", CLIENT, cdb, str(own_status), command=())
    report, _, verdict = done.stderr.rpartition("test.log\n")
    assert (done.returncode, verdict.partition(" (")[0]) == (status, output)
    assert ("violation: inquiry-page" in report) == bool(own_status)
    assert done.stderr.endswith("add --tolerate inquiry-page\n") == ("error" in output)
    (violation,), (session,) = map(json.loads, done.stdout.splitlines())
    assert violation["initiator"] == session["offered"]["InitiatorName"] == "iqn.2026-11.org.example:client"


@pytest.mark.slow
def test_strict_covers_the_second_site() -> None:
    client = CLIENT.partition("for path")[0].replace('["ISCSI_URL"]', '["ISCSI_URLS"].split()[-1]')
    done = run("run", "--two-sites", "--strict", "--", sys.executable, "-c", client, BREAKS_MUST, command=())
    assert (done.returncode, done.stderr.count("\n")) == (3, 2), done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("options", ["", "--two-sites --quorum"])
def test_strict_fails_if_only_pairvol_has_logged_in(options: str) -> None:
    login = f"Device(os.environ['ISCSI_URL'], {ADMIN_INITIATOR_NAME!r}).close()" if not options else ""
    client = f"import os; from pairvol.testing import Device; {login}"
    done = run("run", *options.split(), "--strict", "--", sys.executable, "-c", client, command=())
    assert (done.returncode, done.stderr.count("\n")) == (3, 1), done.stderr
    assert "no initiator logged in" in done.stderr


@pytest.mark.slow
def test_rule_that_is_tolerated_over_http_passes_strict(require_tool: Callable[[str], str]) -> None:
    curl = f"{require_tool('curl')} -s"
    script = f"""
        "$@" > /dev/null
        {curl} -d inquiry-page,ExpStatSN "$PAIRVOL_CONTROL/tolerate"
        {curl} "$PAIRVOL_CONTROL/violations" | grep -c inquiry-page
        {curl} -d 'padding, inquiry-page' "$PAIRVOL_CONTROL/tolerate"
        {curl} "$PAIRVOL_CONTROL/violations"
    """
    client = sys.executable, "-c", CLIENT, BREAKS_MUST, "0"
    done = run("run", "--strict", "--", "sh", "-c", script, "sh", *client, command=())
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.splitlines() == ["no rule is named 'ExpStatSN': did you mean exp-stat-sn?", "1", "[]"]


def test_scan_of_a_scsi_2_target_may_have_the_lun_in_the_cdb(iscsi_array: IscsiArray) -> None:
    iscsi_array.reply("INQUIRY", data=bytes.fromhex("00 00 02 02 1f").ljust(36, b"\0"), lun=0)
    assert iscsi_array.device(0).inquiry().version == 2
    iscsi_array.device(1).send("12 20 00 00 24 00", read=36)
    assert iscsi_array.violations == []


def test_reply_at_one_site_may_be_trusted_at_the_other(active_active_pair: ActiveActivePair) -> None:
    active_active_pair.a.reply("READ CAPACITY(10)", data=bytes.fromhex("001fffff 00000200"))
    assert active_active_pair.a.device().send("READ CAPACITY(10)").is_good
    assert active_active_pair.b.device().send("READ(6)", lba=0x1FFFFF).sense == "5/21/00"
    assert active_active_pair.b.violations == []


def test_shim_and_pair_control_break_no_rule(array_pair: ArrayPair) -> None:
    host = array_pair.b.host()
    host.execute(Reserve6())
    assert array_pair.b.sessions and array_pair.a.violations + array_pair.b.violations == []


def test_discovery_through_the_shim_breaks_no_rule(array_pair: ArrayPair) -> None:
    url = urlsplit(array_pair.b.public_urls[0])
    keys = {"InitiatorName": "iqn.2026-11.org.pairvol:host-b", "SessionType": "Discovery"}
    login = pdus.LoginRequestPdu(transit=True, csg=1, nsg=3, data=format_text(keys))
    with socket.create_connection((url.hostname, url.port or 0), 30) as client:
        client.sendall(b"".join(encode_pdu(login)))
        assert client.recv(1)
    assert any(each.is_discovery for each in array_pair.b.sessions)
    assert array_pair.b.violations == []


@pytest.mark.parametrize("options", ["--tolerate padding", "--strict --tolerate nothing"])
def test_invalid_tolerate_is_rejected_before_the_command_runs(options: str) -> None:
    done = run("run", *options.split(), "--", "echo", "ran", command=())
    assert (done.returncode, done.stdout, done.stderr.count("\n")) == (2, "", 1)


@pytest.mark.parametrize("chap", [None, ("user", "secret123456")], ids=["plain", "CHAP"])
async def test_libiscsi_and_qemu_break_only_the_documented_rules(
    iscsi_array_factory: ArrayFactory, require_tool: Callable[[str], str], tmp_path: Path, chap: tuple[str, str] | None
) -> None:
    array = iscsi_array_factory(["64M", "64M"], login={"MaxRecvDataSegmentLength": 8192}, chap=chap)
    url = array.urls[1].replace("//", f"//{'%'.join(chap)}@" if chap else "//")
    (image := tmp_path / "image").write_bytes(patterned(8 << 20))
    await run_tool(require_tool("iscsi-ls"), "-s", url.rsplit("/", 2)[0])
    await run_tool(require_tool("iscsi-inq"), url)
    await run_tool(require_tool("iscsi-perf"), "-t", "1", url)
    await run_tool(require_tool("qemu-img"), "convert", "-n", "-W", "-O", "raw", str(image), url)
    steps = "write 0 2M", "write -z 0 1M", "discard 0 8M", "read 0 40M", "flush"
    await run_tool(require_tool("qemu-io"), "-f", "raw", *(f"--cmd={step}" for step in steps), url)
    found = {f"{each.rule} {each.detail.split()[0]}" for each in array.violations}
    assert found == {"exp-stat-sn ExpStatSN", "unused-field LUN", *(["unused-field NSG"] if chap else [])}, (
        array.violations
    )
    array.tolerate("exp-stat-sn", "unused-field")
    assert array.violations == []


def test_transfer_limit_is_the_one_that_the_volume_reports(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory("64M,max-transfer=64K")
    for blocks in (128, 129):
        array.device().send("READ(10)", blocks=blocks)
    assert [each.detail for each in array.violations] == ["MAXIMUM TRANSFER LENGTH is 128, but READ(10) has 129"]


def make_inquiry(start: str) -> bytes:
    return bytes.fromhex(f"{start} 1f000002") + b"ACME    DISK            0001"


@pytest.mark.parametrize(
    ("on", "data", "query", "cdb", "length", "rule"),
    [
        ("0x25", bytes.fromhex("0000ffff 00000200"), "25" + "00" * 9, "08 00ffff 01 00", 512, "lba-range"),
        ("0x25", bytes.fromhex("000000ff 00001000"), "25" + "00" * 9, "08 000000 01 00", 4096, "expected-length"),
        ("0x12,page=0xb0", vpd_page(0xB0, BlockLimits().encode()), "12 01 b0 0040 00", "08 000000 10 00", 8192,
         "transfer-limit"),
        ("0x12", make_inquiry("00000622"), "12 00 00 0040 00", "00 00 00 00 00 04", 0, "aca"),
    ],
    ids=["capacity", "block length", "limits", "NORMACA"],
)  # fmt: skip
def test_initiator_may_trust_an_injected_reply(
    iscsi_array_factory: ArrayFactory, on: str, data: bytes, query: str, cdb: str, length: int, rule: str
) -> None:
    array = iscsi_array_factory(["1M,max-transfer=4K"] * 2)
    array.fault(f"reply={data.hex()},on={on},times=1")
    assert array.device().send(query, read=64).data == data
    array.restart()
    array.device().send(cdb, read=length)
    assert array.violations == []
    array.device(1).send(cdb, read=length)
    assert [each.rule for each in array.violations] == [rule]


@pytest.mark.parametrize(
    ("fault", "fields"),
    [
        ("fail,sense=5/24/00,on=INQUIRY,page=0xb0", {"page_code": VpdPage.BLOCK_LIMITS}),
        ("short=8,on=INQUIRY,page=0xb0", {"page_code": VpdPage.BLOCK_LIMITS}),
        ("busy,on=INQUIRY,page=0xb0", {"page_code": VpdPage.BLOCK_LIMITS}),
        ("hang,on=INQUIRY,page=0xb0", {"page_code": VpdPage.BLOCK_LIMITS}),
        ("short=4,on=INQUIRY,page=0", {"page_code": VpdPage.SUPPORTED_PAGES}),
        ("short=2,on=INQUIRY", {}),
    ],
)
def test_limit_that_a_fault_has_hidden_is_not_checked(
    iscsi_array_factory: ArrayFactory, fault: str, fields: dict[str, Any]
) -> None:
    array = iscsi_array_factory(["1M,max-transfer=4K"] * 2)
    injected = array.fault(f"{fault},times=1")
    device = array.device()
    device.submit("INQUIRY", read=64, **fields)
    injected.wait()
    device.send("READ(6)", blocks=16)
    assert (injected.hits, array.violations) == (1, [])
    array.device(1).send("READ(6)", blocks=16)
    assert [each.rule for each in array.violations] == ["transfer-limit"]


def test_fault_on_another_page_hides_no_limit(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory("1M,max-transfer=4K")
    array.fault("fail,on=INQUIRY,page=0x83")
    assert not array.device().send("INQUIRY", page_code=VpdPage.DEVICE_IDENTIFICATION, read=64).is_good
    array.device().send("READ(6)", blocks=16)
    assert [each.rule for each in array.violations] == ["transfer-limit"]


@pytest.mark.parametrize(
    ("start", "rule"), [("00000622", "cdb-reserved"), ("00000202", "aca")], ids=["NORMACA", "SCSI-2"]
)
def test_cdb_rules_follow_the_device_profile(
    iscsi_array_factory: ArrayFactory, tmp_path: Path, start: str, rule: str
) -> None:
    (tmp_path / "disk.toml").write_text(f"inquiry = '{make_inquiry(start).hex()}'")
    array = iscsi_array_factory(["1M", f"1M,emulate={tmp_path}/disk.toml"])
    array.device(1).send("00 20 00 00 00 04")  # with the LUN and NACA
    assert [each.rule for each in array.violations] == [rule]


@pytest.mark.slow
def test_strict_only_warns_about_a_write_of_qemu(require_tool: Callable[[str], str]) -> None:
    script = f'{require_tool("qemu-io")} -f raw -c "write 0 1M" "$ISCSI_URL"'
    done = run("run", "--strict", "--", "sh", "-c", script, command=())
    assert done.returncode == 0 and "warning: exp-stat-sn" in done.stderr, done.stderr


def exchange_pdus(array: IscsiArray) -> list[bytes]:
    """Send valid and invalid requests, each of which gets one PDU in response. Return those after the login."""
    url = urlsplit(array.url)
    names = {"InitiatorName": "iqn.2026-11.org.example:Host", "TargetName": url.path.split("/")[1]}
    requests: list[pdus.Pdu] = [pdus.LoginRequestPdu(transit=True, csg=1, nsg=3, data=format_text(names))]
    write = "2a 00 00000000 00 0001 00"
    read = "28 00 00000000 00 0001 00"
    for number, cdb in enumerate((read, write, read, BREAKS_MUST, BREAKS_SHOULD, "08 1fffff 01 00", "08 000000 01 04")):
        data = patterned(512) if cdb == write else b""
        command = pdus.ScsiCommandPdu(read=not data, write=bool(data), expected_data_transfer_length=512, data=data)
        requests.append(replace(command, itt=number, cmd_sn=number, cdb=bytes.fromhex(cdb).ljust(16, b"\0")))
    requests += [pdus.NopOutPdu(immediate=True, itt=20, exp_stat_sn=999), pdus.LogoutRequestPdu(immediate=True, itt=21)]
    responses = []
    with socket.create_connection((url.hostname, url.port or 0), 30) as client, client.makefile("rb") as stream:
        for request in requests:
            client.sendall(b"".join(encode_pdu(request)))
            length = int.from_bytes((header := stream.read(48))[5:8])
            responses.append(header + stream.read(length + -length % 4))
    return responses[1:]


def test_checks_change_no_byte_of_the_responses(iscsi_array_factory: ArrayFactory) -> None:
    checked, unchecked = (iscsi_array_factory(record=record) for record in (True, False))
    responses = exchange_pdus(checked)
    assert responses == exchange_pdus(unchecked) and all(responses) and responses[2][48:] == patterned(512)
    assert {"name-format", "lba-range", "aca", "cmd-sn", "exp-stat-sn"} <= {each.rule for each in checked.violations}
