"""Volumes that emulate a disk, and ``pairvol capture``. ``scripts/verify linux`` uses the real disks."""

import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from pairvol.testing import ArrayFactory, ModePage, VpdPage
from storage_model.errors import UserError
from storage_model.standards.scsi_copy import CopyRequest, Cscd, ListIdUsage, Segment
from storage_model.standards.scsi_log import PageControl
from storage_model.standards.scsi_mode import ALL_PAGES
from storage_model.standards.scsi_pages import unmap_parameter_list, vpd_page
from target.cli.main import main
from target.configuration.login import LoginConfig
from target.configuration.reload import volume_changes
from target.emulator.device_profiles.files import SHIPPED, load_device_profile
from target.emulator.device_profiles.identifiers import anonymize
from target.emulator.device_profiles.profile import DeviceProfile
from target.scsi.unit.limits import BlockLimits
from target.testing.harness.processes import ROOT
from tests.support.config_sections import section
from tests.support.configuration import load_configuration
from tests.support.managed_sites import ManagedSites
from tests.support.scsi_codecs import encode_copy_request

pytestmark = pytest.mark.sample("none")

INVALID_FIELD = "5/24/00"
INVALID_OPCODE = "5/20/00"


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def capture(capsys: pytest.CaptureFixture[str]):
    def run(*arguments: str) -> DeviceProfile:
        assert main(["capture", *arguments]) == 0
        Path("captured.toml").write_text(capsys.readouterr().out)
        return load_device_profile("captured.toml", "")

    return run


def emulating(text: str) -> str:
    Path("disk.toml").write_text(text)
    return "8M,emulate=disk.toml"


def tgt_without(commands: str) -> str:
    return emulating(re.sub(rf".*# ({commands})\n", "", SHIPPED["tgt"].read_text()))


@pytest.mark.parametrize("name", SHIPPED)
def test_capture_of_an_emulation_returns_its_profile(iscsi_array_factory: ArrayFactory, capture, name: str) -> None:
    shipped = load_device_profile(name, "")
    captured = capture(iscsi_array_factory(f"8M,emulate={name}").url)
    assert replace(captured, vpd=shipped.vpd, login=shipped.login) == shipped
    assert captured.login == shipped.login or name == "scsi_debug"
    assert {code: len(body) for code, body in captured.vpd.items()} == {
        code: len(body) for code, body in shipped.vpd.items()
    }
    assert all(captured.vpd[code] == body for code, body in shipped.vpd.items() if code >= 0xB0)


def test_capture_uses_chap_and_only_reads(iscsi_array_factory: ArrayFactory, capture, monkeypatch) -> None:
    array = iscsi_array_factory("8M,block=4096", chap=("user", "a-secret-of-16-b"), login={"HeaderDigest": "CRC32C"})
    monkeypatch.setenv("SECRET", "a-secret-of-16-b")
    assert main(["capture", array.url]) == 2
    profile = capture(array.url, "--chap-user=user", "--chap-secret-env=SECRET")
    assert (profile.login.header_digest, profile.login.data_digest) == ("CRC32C", None)
    assert {each.cdb[:2].hex() for each in array.commands} == {"1200", "1201", "9e10", "5a00", "a30c"}
    assert {each.kind.name for each in array.requests} == {"LOGIN", "COMMAND", "LOGOUT"}
    assert iscsi_array_factory("8M,emulate=captured.toml").device().send("READ(6)").data == bytes(4096)


def test_capture_of_an_old_disk_uses_older_commands(iscsi_array_factory: ArrayFactory, capture) -> None:
    array = iscsi_array_factory(tgt_without("READ CAPACITY 16|MODE SENSE 10|REPORT SUPPORTED OPERATION CODES"))
    profile = capture(array.url)
    assert profile.mode and profile.mode.pages[8][2] == 0x14
    assert {each.key for each in profile.commands}.isdisjoint({(0x9E, 0x10), (0x5A, None), (0xA3, 0x0C)})
    assert {each.cdb[0] for each in array.commands} == {0x12, 0x9E, 0x25, 0x5A, 0x1A, 0xA3}


def test_failed_capture_prints_one_line_and_no_profile(iscsi_array_factory: ArrayFactory, capsys) -> None:
    array = iscsi_array_factory()
    array.fail(on="MODE SENSE(10)", sense="2/04/01")
    for disk, message in {
        array.url: "MODE SENSE 10 failed with NOT READY",
        array.url[:-1] + "7": "is not a disk",
        array.url[:-2]: "needs a target and a LUN",
        array.url[:-2] + "x/0": f"such as '{array.url[:-1]}LUN'",
        f"iscsi://127.0.0.1:1/{array.iqn}/0": "Connection refused; give the address",
        "/dev/null": "give a SCSI device that lsblk",
    }.items():
        assert main(["capture", disk]) == 2
        output, error = capsys.readouterr()
        assert not output and message in error and error.count("\n") == 1


def test_advice_for_a_bare_portal_leads_past_access_rules(iscsi_array_factory: ArrayFactory, capture, capsys) -> None:
    host = "iqn.2026-11.org.example:host"
    portal = f"iscsi://{iscsi_array_factory(access=f'initiator={host}').address}"
    assert main(["capture", portal]) == 2
    assert "use --initiator-name" in capsys.readouterr().err
    assert main(["capture", portal, "--initiator-name", host]) == 2
    (target,) = re.findall("'(iscsi://.*)/LUN'", capsys.readouterr().err)
    capture(f"{target}/0", "--initiator-name", host)


def test_capture_removes_identifiers_from_every_place(iscsi_array_factory: ArrayFactory, capture) -> None:
    secret = b"QZXW"
    naa = bytes.fromhex("01030010 60014050") + secret * 3
    others = {"0201": b"ACME    ", "0102": bytes(4), "0107": bytes(12), "010a": b"\x10" + bytes(13), "0200": b""}
    designators = b"".join(
        bytes.fromhex(f"{kind} 00 {len(start) + 4:02x}") + start + secret for kind, start in others.items()
    )
    identify = bytearray(512)
    for offset in (20, 220, 258, 352):
        identify[offset : offset + 4] = secret
    pages = {
        0x80: secret * 2,
        0x83: naa + designators + b"\x03\x08\x00\x18iqn.2026-11.com.QZXW\0\0\0\0",
        0x84: bytes(2) + secret,
        0x85: b"\x01\0\0\x0chttp://QZXW\0",
        0x88: bytes.fromhex("00000001 00000000 00000014") + naa,
        0x89: bytes(56) + identify,
        0xB2: b"\0\x01\0\0" + naa,
        0xC0: secret,
    }
    inquiry = (
        bytes.fromhex("00000602 5f000002")
        + b"ACME    ''' "
        + secret * 2
        + b"    0001"
        + secret * 5
        + bytes(40)
        + secret
    )
    vpd = b"".join(vpd_page(*page) for page in pages.items())
    mode = bytes.fromhex("000c0000 00000000 2004") + secret
    text = f"keep_identifiers = true\ninquiry = '{inquiry.hex()}'\nvpd = '{vpd.hex()}'\nmode = '{mode.hex()}'"
    url = iscsi_array_factory(emulating(text)).url
    kept = capture(url, "--keep-identifiers")
    assert all(secret in data for data in (kept.inquiry, *(kept.vpd[code] for code in pages))) and "QZXW" in repr(
        kept.mode
    )
    anonymous = capture(url)
    assert "QZXW" not in repr(anonymous) + Path("captured.toml").read_text()
    assert anonymous.vpd[0x83].hex().startswith("010300106001405") and anonymous.vpd[0x83][:20] in anonymous.vpd[0x88]
    assert "VPD page C0h, mode page 20h/00h" in Path("captured.toml").read_text()


def test_hex_files_of_sg3_utils_give_the_captured_profile() -> None:
    emulating("".join(f'{file.stem}_file = "{file}"\n' for file in (ROOT / "tests/golden/sg3_utils").iterdir()))
    assert anonymize(load_device_profile("disk.toml", "")) == replace(
        load_device_profile("tgt", ""), login=LoginConfig()
    )


@pytest.mark.parametrize("name", SHIPPED)
def test_volumes_share_a_wwid_only_if_identifiers_are_kept(iscsi_array_factory: ArrayFactory, name: str) -> None:
    kept = emulating(SHIPPED[name].read_text().replace("= false", "= true"))
    array = iscsi_array_factory([f"8M,emulate={name}"] * 2 + [kept] * 2)

    def read_wwids() -> list[bytes]:
        pages = (array.device(lun).vpd_device_identification() for lun in range(4))
        return [next(each.value for each in page if each.designator_type == 3) for page in pages]

    wwids = read_wwids()
    assert len(set(wwids)) == 3 and wwids[2] == wwids[3]
    array.restart()
    assert read_wwids() == wwids


@pytest.mark.parametrize("store", ["file=disk.img", "memory"], ids=["fast path", "general path"])
@pytest.mark.parametrize("setting", ["", ",emulate=tgt", ",emulate=lio"])
def test_max_transfer_is_reported_and_enforced(iscsi_array_factory: ArrayFactory, setting: str, store: str) -> None:
    disk = iscsi_array_factory(f"8M,max-transfer=4K,{store}{setting}", record=False).device()
    limits = disk.vpd_block_limits()
    assert limits.optimal_transfer_length <= limits.maximum_transfer_length == 8
    for blocks, sense in ((8, None), (9, INVALID_FIELD)):
        assert disk.send("READ(10)", blocks=blocks).sense == sense
        assert disk.send("WRITE(10)", write=bytes(blocks * 512)).sense == sense


def test_limits_of_the_page_are_enforced(iscsi_array_factory: ArrayFactory) -> None:
    limits = BlockLimits(1, 2, 1, 2, 0, 0, 2, 1, maximum_write_same_length=2)
    disk = iscsi_array_factory(emulating(f"vpd = '{vpd_page(0xB0, limits.encode()).hex()}'")).device()
    for blocks in (2, 3):
        replies = (
            disk.send("READ(10)", blocks=blocks),
            disk.send("WRITE SAME(10)", blocks=blocks, write=bytes(512)),
            disk.send("COMPARE AND WRITE", write=bytes(blocks * 1024)),
            disk.send("UNMAP", lba=0, blocks=blocks),
        )
        assert [each.is_good for each in replies] == [blocks == 2] * 4
    assert disk.send("UNMAP", write=unmap_parameter_list([(0, 1), (4, 1)])).sense == "5/26/00"


def test_missing_commands_and_pages_are_rejected(iscsi_array_factory: ArrayFactory) -> None:
    disk = iscsi_array_factory(tgt_without("READ 16") + ",file=disk.img", record=False).device()
    disk.write(0, bytes(512))
    assert disk.send("READ(16)").sense == INVALID_OPCODE
    assert disk.send("REPORT TARGET PORT GROUPS").sense == INVALID_FIELD
    assert disk.send("INQUIRY", page_code=VpdPage.EXTENDED_INQUIRY).sense == INVALID_FIELD
    assert disk.send("MODE SENSE(6)", page_code=ModePage.READ_WRITE_ERROR_RECOVERY).sense == INVALID_FIELD


def test_extended_copy_works_beyond_max_transfer(iscsi_array_factory: ArrayFactory) -> None:
    disk = iscsi_array_factory("8M,emulate=lio,max-transfer=4K").device()
    assert disk.send("WRITE(6)", lba=63, write=b"x" * 512).is_good
    unit = Cscd(disk.vpd_device_identification()[0], 512)
    request = encode_copy_request(CopyRequest([unit], [Segment(0, 0, 64, 0, 64)], 1, ListIdUsage.HOLD))
    assert disk.send("EXTENDED COPY(LID1)", write=request).is_good
    assert disk.send("READ(6)", lba=127).data == b"x" * 512


@pytest.mark.parametrize(("name", "has_cache"), [("tgt", True), ("lio", False)])
def test_write_cache_follows_the_mode_pages(iscsi_array_factory: ArrayFactory, name: str, has_cache: bool) -> None:
    array = iscsi_array_factory(f"8M,emulate={name}")
    assert array.device().send("WRITE(6)", write=b"x" * 512).is_good
    array.power_cut()
    array.restart()
    disk = array.device()
    assert disk.send("READ(6)").data == (b"\0" if has_cache else b"x") * 512
    page = bytearray(disk.send("MODE SENSE(6)", dbd=True, page_code=ModePage.CACHING, read=64).data[4:])
    page[2] ^= 0x04  # WCE, which is changeable only in tgt
    assert disk.send("MODE SELECT(6)", write=bytes(4) + page).is_good is has_cache


def test_settings_override_the_profile(iscsi_array_factory: ArrayFactory, capture) -> None:
    profile = capture(iscsi_array_factory("8M,emulate=tgt,vendor=ACME", login={"MaxBurstLength": 4096}).url)
    assert profile.inquiry[8:28] == b"ACME    VIRTUAL-DISK"
    assert (profile.login.max_burst_length, profile.login.initial_r2t) == (4096, "Yes")


def test_added_volume_emulates_and_its_missing_command_can_get_a_reply(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory("8M,emulate=lio")
    array.add_volume("8M,emulate=tgt")
    disk = array.device(1)
    assert disk.send("LOG SENSE", pc=PageControl.CUMULATIVE).sense == INVALID_OPCODE
    array.reply(on="LOG SENSE", data=bytes.fromhex("00 00 0001 00"))
    assert disk.send("LOG SENSE", pc=PageControl.CUMULATIVE).is_good


def test_missing_features_are_named_in_a_warning(iscsi_array_factory: ArrayFactory, caplog) -> None:
    iscsi_array_factory(["8M,emulate=tgt", "8M,emulate=lio"])
    (warning,) = (each for each in caplog.messages if "lacks" in each)
    assert warning.endswith("lio promises features that pairvol lacks: commands 7Fh/0Dh A3h/05h")


@pytest.mark.parametrize(
    ("text", "setting", "message"),
    [
        ("", "", "is empty; write it with pairvol capture"),
        ("00 80 00 00", "", "not TOML.*vpd_file"),
        ("vdp = '00'", "", "vdp is not a known key"),
        ("vpd = 3", "", "vpd = 3 must be text"),
        ("vpd = '00 80 00 01 3g'", "", "vpd: line 1: '00 80 00 01 3g' is not hexadecimal; paste"),
        ("vpd = 'vpd.hex'", "", "'vpd.hex' is not hexadecimal; .* append _file"),
        ("vpd_file = 'none.hex'", "", "vpd_file: .*none.hex: No such file"),
        ("inquiry = '00'", "", "inquiry: it has 1 bytes instead of 36; give the complete reply"),
        (f"inquiry = '000006125b{bytes(43).hex()}'", "", "inquiry: it has 48 bytes instead of 96"),
        (f"inquiry = '000006121f{bytes(32).hex()}'", "", "inquiry: it has 37 bytes instead of 36"),
        ("vpd = '00 80 00 01 31 00 00 00 00'", "", "vpd: it has 4 zero bytes outside its pages"),
        ("vpd = '00000000 00 80 00 01 31'", "", "vpd: it has 4 zero bytes outside its pages"),
        ("vpd = '# nothing'", "", "vpd has no hexadecimal dump"),
        ("vpd = '00 b0 00 3c 01'", "", "vpd: the page that starts with 00 b0 00 3c has 5 of its 64 bytes"),
        (f"mode = '0812{bytes(18).hex()}'", "", "mode: it has 20 bytes, but no mode header"),
        ("capacity = '0000ffff 00000208'", "", "capacity: pairvol lacks blocks of 520 bytes"),
        ("mode = '03 07 00 00'", "", "mode: 03 07 00 00 is not the mode header"),
        ("commands = '00'", "", "commands: it is not a list of command"),
        ("login = {MaxBurstLength = 1}", "", "login.MaxBurstLength = 1 must be 512 to"),
        ("capacity = '0000ffff 00001000'", ",block=512", "block is 512, but device profile .* has 4096; omit"),
        ("capacity = '0000ffff 00001000'", ",thin", "provisioning is thin, but .* has full"),
        ("capacity = '0000ffff 00001000'", ",max-transfer=1K", "max-transfer: .*; give a multiple of 4096"),
    ],
)
def test_invalid_profile_is_rejected_with_its_field(text: str, setting: str, message: str) -> None:
    with pytest.raises(UserError, match=message):
        load_configuration(["--volume", emulating(text) + setting])


def test_profile_is_relative_to_the_configuration_and_cannot_be_reloaded() -> None:
    Path("etc").mkdir()
    Path("etc/array.toml").write_text('array = {}\nvolumes = [{name = "v", size = "1M", emulate = "disk.toml"}]')
    configs = []
    for name in ("lio", "scsi_debug"):
        Path("etc/disk.toml").write_text(SHIPPED[name].read_text())
        configs.append(load_configuration(["--config", "etc/array.toml"])[0])
    with pytest.raises(UserError, match=r"disk\.toml of volume v cannot change while the array runs"):
        volume_changes(*configs)


@pytest.mark.parametrize("setting", ['emulate = "tgt"', 'max_transfer = "64K"'])
def test_paired_volume_rejects_the_setting(setting: str) -> None:
    Path("array.toml").write_text(
        f'array = {{}}\nvolumes = [{{name = "v", size = "1M", {setting}}}]\npairs = [{{name = "p", volume = "v"}}]'
    )
    with pytest.raises(UserError, match=r"'v' (has a device profile|sets max_transfer)"):
        load_configuration(["--config", "array.toml"])


@pytest.mark.slow
async def test_emulating_volume_at_a_site_is_hand_written_and_cannot_be_paired(tmp_path: Path) -> None:
    emulating("capacity = '0000ffff 00001000'")
    sites = ManagedSites(tmp_path, has_witness=False)
    volume = section("[[volumes]]", name="v", size="1M", emulate=tmp_path / "disk.toml", max_transfer="64K")
    sites.berlin.use_file(f"[array]\n{volume}")
    async with sites:
        assert "block = 4096" in (await sites.berlin.cli("config", "show")).output
        assert re.search(r"\nv .*local", (await sites.berlin.cli("status")).output)
        with pytest.raises(UserError, match=r"is defined in .*berlin\.toml"):
            await sites.berlin.manage("volume set", name="v", mode="active/passive")


def test_capture_replaces_the_lu_identifier_in_an_iscsi_name(iscsi_array_factory: ArrayFactory, capture) -> None:
    page = vpd_page(0x83, b"\x03\x08\x00\x2ciqn.2026-11.com.example,L,0x5EC2E75EC2E75E\0\0")
    array = iscsi_array_factory(emulating(f"keep_identifiers = true\nvpd = '{page.hex()}'"))
    assert re.search(b",L,0x(?!5EC2E7)[0-9A-F]{14}\0", capture(array.url).vpd[0x83])


def test_command_that_is_listed_once_per_mode_is_accepted(iscsi_array_factory: ArrayFactory, caplog) -> None:
    disk = iscsi_array_factory(emulating("commands = '00000010 3c000002 0001000a 3c000003 0001000a'")).device()
    assert disk.send("READ BUFFER(10)", mode=3, read=4).is_good
    assert "lacks" not in caplog.text


@pytest.mark.parametrize(("code", "block_bytes"), [("90", 0), ("9c", 512)], ids=["PRE-FETCH", "WRITE ATOMIC"])
def test_rare_command_is_accepted_up_to_its_limit(
    iscsi_array_factory: ArrayFactory, code: str, block_bytes: int
) -> None:
    limits = BlockLimits(maximum_transfer_length=2, maximum_prefetch_length=2)  # without a limit for atomic writes
    disk = iscsi_array_factory(
        emulating(f"vpd = '{vpd_page(0xB0, limits.encode()).hex()}'") + ",file=disk.img"
    ).device()
    for blocks, sense in ((2, None), (3, INVALID_FIELD)):
        assert disk.send(f"{code} 00 {0:016x} {blocks:08x} 0000", write=bytes(blocks * block_bytes)).sense == sense


@pytest.mark.parametrize("page", [vpd_page(0x80, b"1"), vpd_page(0x83, b"\x02\x01\0\x09ACME    1")], ids=["80h", "83h"])
def test_shared_wwid_is_named_in_a_warning(iscsi_array_factory: ArrayFactory, caplog, page: bytes) -> None:
    iscsi_array_factory(["8M,emulate=tgt", emulating("capacity = '0000ffff 00000200'")] * 2)
    assert "same WWID" not in caplog.text
    iscsi_array_factory([emulating(f"vpd = '0000 0002 00{page[1]:02x} {page.hex()}'")] * 11)  # one digit has 10 values
    assert "same WWID" in caplog.text


def test_login_keys_that_are_shared_or_not_in_effect_get_a_warning(iscsi_array_factory: ArrayFactory, caplog) -> None:
    iscsi_array_factory("1M,emulate=tgt", login={"MaxBurstLength": 4096}).add_volume("1M,emulate=tgt")
    assert "login keys" not in caplog.text
    iscsi_array_factory(["1M,emulate=tgt", "1M", "1M,emulate=lio"])
    iscsi_array_factory().add_volume("1M,emulate=tgt")
    found = re.findall(r"volume(\d)\S*: .* login keys (apply to all|are not in effect)", caplog.text)
    assert found == [("0", "apply to all"), ("2", "are not in effect"), ("1", "are not in effect")]


@pytest.mark.parametrize("length", [96, 36], ids=["complete", "USB disk"])
def test_binary_files_of_sysfs_are_served_unchanged(iscsi_array_factory: ArrayFactory, length: int) -> None:
    inquiry = (bytes.fromhex("00000612 5b000002") + b"ACME    Array 9000      0100").ljust(length, b"\0")
    page = vpd_page(0xB1, bytes.fromhex("1c20").ljust(60, b"\0"))
    Path("inquiry").write_bytes(inquiry)
    Path("vpd_pgb1").write_bytes(page)
    disk = iscsi_array_factory(emulating('inquiry_file = "inquiry"\nvpd_file = "vpd_pgb1"')).device()
    assert disk.send("INQUIRY", read=255).data == inquiry
    assert disk.vpd_page(0xB1) == page


@pytest.mark.parametrize("body", ["6001 2380 0102 0304 0506 0708 090a 0b0c", "0103 0010 6001 2380 0102 0304 0506"])
def test_malformed_page_83h_keeps_its_form(iscsi_array_factory: ArrayFactory, capture, body: str) -> None:
    page = vpd_page(0x83, bytes.fromhex(body))
    array = iscsi_array_factory(emulating(f"vpd = '{page.hex()}'"))
    for served in (
        array.device().send("INQUIRY", page_code=VpdPage.DEVICE_IDENTIFICATION).data,
        vpd_page(0x83, capture(array.url).vpd[0x83]),
    ):
        assert len(served) == len(page) and served != page
        assert served.startswith(page[: page.index(b"\x80") + 1])


@pytest.mark.parametrize(
    ("serial", "derive"),
    [
        ("7aXk$Q2mPz0b", lambda serial: "60012340" + serial.encode().hex()),
        ("5D1E0C9A44B2F70800011A2B", lambda serial: "60012340" + serial.lower()),
        ("9d1e0c9a-44b2-f708-1001-1a2b3c4d5e6f", lambda serial: "6001234" + serial.replace("-", "")[:25]),
        ("600123405d1e0c9a44b2f70800011a2b", lambda serial: serial),
        ("5d1e0c9a44b2f708", lambda serial: "6001234000000000" + serial),
        ("00000000", lambda serial: "6001234000000000" + serial.encode().hex()),
    ],
    ids=["ASCII", "hexadecimal", "UUID", "whole WWID", "long prefix", "zeros"],
)
def test_wwid_follows_from_the_new_serial_number(
    iscsi_array_factory: ArrayFactory, capture, serial: str, derive: Callable[[str], str]
) -> None:
    pages = vpd_page(0x80, serial.encode()) + vpd_page(0x83, bytes.fromhex("01030010" + derive(serial)))
    capture(iscsi_array_factory(emulating(f"keep_identifiers = true\nvpd = '{pages.hex()}'")).url)
    array = iscsi_array_factory(["8M,emulate=captured.toml"] * 2)
    serials = [
        array.device(lun).send("INQUIRY", page_code=VpdPage.UNIT_SERIAL_NUMBER).data[4:].decode() for lun in range(2)
    ]
    assert len({serial, *serials}) == 3
    for lun, each in enumerate(serials):
        assert array.device(lun).send("INQUIRY", page_code=VpdPage.DEVICE_IDENTIFICATION).data[8:24].hex() == derive(
            each
        )
        assert derive(each).startswith("6001234")


@pytest.mark.parametrize("store", ["file=disk.img", "memory"], ids=["fast path", "general path"])
@pytest.mark.parametrize(
    ("header", "senses"),
    [("10", [None, None, None]), ("00", [None, INVALID_FIELD, INVALID_FIELD]), ("90", ["7/27/00", "7/27/00", None])],
    ids=["FUA", "no FUA", "write-protected"],
)
def test_mode_header_is_enforced(iscsi_array_factory: ArrayFactory, store: str, header: str, senses: list) -> None:
    disk = iscsi_array_factory(emulating(f"mode = '03 00 {header} 00'") + f",{store}", record=False).device()
    writes = [disk.send(f"2a {flags} 00000000 00 0001 00", write=bytes(512)) for flags in ("00", "08")]
    read = disk.send("READ(10)", fua=True)
    assert [each.sense for each in (*writes, read)] == senses
    assert disk.send("MODE SENSE(6)", dbd=True, page_code=ALL_PAGES).data[2:3].hex() == header


@pytest.mark.parametrize("capacity", ["", f"capacity = '{0xFFFF:016x} 00000200 0000c000 {0:032x}'"], ids=["", "LBPME"])
@pytest.mark.parametrize(
    "text",
    ["vpd = '00b20004 00400200'", "vpd = '00000002 0080'", f"vpd = '{vpd_page(0xB0, bytes(60)).hex()}'"],
    ids=["only WRITE SAME", "no page B2h", "no limits for UNMAP"],
)
def test_disk_without_unmap_rejects_it(iscsi_array_factory: ArrayFactory, text: str, capacity: str) -> None:
    disk = iscsi_array_factory(emulating(f"{text}\n{capacity}")).device()
    assert disk.send("UNMAP", lba=0, blocks=8).sense == INVALID_OPCODE
    assert disk.send("INQUIRY", page_code=VpdPage.LOGICAL_BLOCK_PROVISIONING).data[5:6] < b"\x80"


@pytest.mark.parametrize(
    ("setting", "designator", "is_replaced"),
    [("keep_identifiers = true", "5001234000000001", True), ("", "00" * 8, False), ("", "", False)],
    ids=["kept", "zeros", "empty"],
)
def test_restore_rejects_the_hosts_of_the_old_data(
    iscsi_array_factory: ArrayFactory, setting: str, designator: str, is_replaced: bool
) -> None:
    page = vpd_page(0x83, bytes.fromhex(f"010300 {len(designator) // 2:02x} {designator}"))
    array = iscsi_array_factory(emulating(f"{setting}\nvpd = '{page.hex()}'") + ",file=disk.img", state_dir="state")
    disk = array.device()
    assert disk.send("INQUIRY", page_code=VpdPage.DEVICE_IDENTIFICATION).data == page
    array.pairvol("snapshot", "create", "volume0", "one")
    assert disk.send("WRITE(6)", write=b"x" * 512).is_good
    array.pairvol("snapshot", "restore", "volume0", "one", "--force")
    assert disk.send("WRITE(6)", write=b"x" * 512).sense == "5/25/00"
    restored = array.device(host="iqn.2026-11.org.example:other").vpd_page(VpdPage.DEVICE_IDENTIFICATION)
    assert (restored != page) is is_replaced
    array.restart()
    assert array.device(host="iqn.2026-11.org.example:other").vpd_page(VpdPage.DEVICE_IDENTIFICATION) == restored


def test_restore_with_keep_wwid_keeps_the_identifiers_of_the_profile(iscsi_array_factory: ArrayFactory) -> None:
    page = vpd_page(0x83, bytes.fromhex("01030008 5001234000000001"))
    volume = emulating(f"keep_identifiers = true\nvpd = '{page.hex()}'") + ",file=disk.img"
    array = iscsi_array_factory(volume, state_dir="state")
    array.pairvol("snapshot", "create", "volume0", "one")
    with array.device() as disk:
        assert disk.send("WRITE(6)", write=b"x" * 512).is_good
    array.pairvol("snapshot", "restore", "volume0", "one", "--force", "--keep-wwid")
    disk = array.device()
    assert disk.send("INQUIRY", page_code=VpdPage.DEVICE_IDENTIFICATION).data == page
    assert disk.send("READ(6)").data == bytes(512)
    array.restart()
    assert array.device().send("INQUIRY", page_code=VpdPage.DEVICE_IDENTIFICATION).data == page


def test_capture_keeps_the_names_after_a_wrong_additional_length(iscsi_array_factory: ArrayFactory, capture) -> None:
    inquiry = bytes.fromhex("00800001 00000000") + b"ACME    Stick           0100"
    assert capture(iscsi_array_factory(emulating(f"inquiry = '{inquiry.hex()}'")).url).inquiry == inquiry
