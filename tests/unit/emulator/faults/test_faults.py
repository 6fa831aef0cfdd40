"""The fault syntax, the matching and schedule of faults, and the catalogue of requests."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from storage_model import requests
from storage_model.errors import UserError
from storage_model.requests import ReceivedRequest, identify_command, list_block_ranges, select_requests
from target.emulator.faults.fault import MAX_FAULTS, Effect, FaultSchedule, Match
from target.emulator.faults.fault_index import MatchIndex
from target.emulator.faults.syntax import parse_fault, parse_faults, parse_unit_attention
from target.scsi.commands.table import COMMAND_ROWS
from target.scsi.unit.command_row import DataDirection

pytestmark = pytest.mark.sample("one case")

READ_10 = identify_command(bytes([0x28, 0]))
HOST_A = "iqn.2026-11.org.example:a"


def test_catalogue_agrees_with_the_command_table() -> None:
    rows = {requests.COMMANDS[row.operation_code, row.service_action]: row for row in COMMAND_ROWS}
    assert rows.keys() == set(requests.COMMANDS.values())
    assert {each for each, row in rows.items() if row.direction is DataDirection.IN} == requests.WITH_DATA_IN
    assert {each for each, row in rows.items() if row.writes} == requests.WRITES


def test_every_request_is_selected_by_its_own_name_alone() -> None:
    for request in requests.ALL_REQUESTS:
        assert select_requests(str(request)) == {request}


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("read_10", ["READ(10)"]),
        ("0x28", ["READ(10)"]),
        ("9Eh/10h", ["READ CAPACITY(16)"]),
        ("0x00", ["TEST UNIT READY"]),
        ("0x9e", ["GET LBA STATUS", "READ CAPACITY(16)"]),
        ("flush", ["SYNCHRONIZE CACHE(10)", "SYNCHRONIZE CACHE(16)"]),
        ("Mode Sense", ["MODE SENSE(10)", "MODE SENSE(6)"]),
        ("RESERVE", ["RESERVE(10)", "RESERVE(6)"]),
        ("preempt and abort", ["PERSISTENT RESERVE OUT/PREEMPT AND ABORT"]),
        ("logical-unit-reset", ["LOGICAL UNIT RESET"]),
    ],
)
def test_names_and_operation_codes_select_requests(text: str, names: list[str]) -> None:
    assert sorted(map(str, select_requests(text))) == names


@pytest.mark.parametrize(
    ("cdb", "data", "ranges"),
    [
        ("08 01 0002 00 00", "", [(0x10002, 256)]),
        ("89 00 0000000000000007 000000 02 00 00", "", [(7, 2)]),
        ("41 00 00000005 00 0000 00", "", [(5, (1 << 64) - 5)]),
        ("42 00 0000000000 0028 00", "0026 0020 00000000" + "0000000000000005 00000001 00000000" * 2, [(5, 1)] * 2),
        ("42 00 0000000000 0028 00", "0026 0020 00000000 0000000000000005", []),
        ("12 00 00 0024 00", "", []),
    ],
)
def test_block_ranges_are_decoded(cdb: str, data: str, ranges: list[tuple[int, int]]) -> None:
    assert list_block_ranges(bytes.fromhex(cdb).ljust(16, b"\0"), bytes.fromhex(data)) == ranges


@pytest.mark.parametrize(
    ("text", "fields"),
    [
        ("fail,sense=4h/44h/0", {"effect": Effect.FAIL, "sense": (4, 0x4400), "status": None}),
        ("fail,status=CHECK CONDITION,sense=2/04/01", {"sense": (2, 0x0401), "status": None}),
        ("fail, status=task-set-full", {"status": 0x28}),
        ("fail,status=0x08", {"status": 0x08}),
        ("fail,on=login,status=0x0302", {"status": 0x0302}),
        ("fail,on=ABORT TASK,status=function rejected", {"status": 255}),
        ("busy", {"effect": Effect.FAIL, "status": 0x08}),
        ("full", {"effect": Effect.FAIL, "sense": (7, 0x2707)}),
        ("delay=0.25", {"effect": Effect.DELAY, "seconds": 0.25}),
        ("short=0x200", {"length_bytes": 512}),
        ("redirect=[::1]:3260", {"argument": "[::1]:3260"}),
        (
            "hang,times=2,after=3,every=4,duration=5,probability=.5,seed=6",
            {"schedule": FaultSchedule(2, 3, 4, 5, 0.5, 6)},
        ),
    ],
)
def test_fault_is_parsed_and_round_trips(text: str, fields: dict[str, object]) -> None:
    fault = parse_fault(text, "here")
    assert {name: getattr(fault, name) for name in fields} == fields
    assert parse_fault(str(fault), "here") == fault


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "use fail, full, busy, delay=SECONDS, hang"),
        ("delay", "invalid fault kind 'delay'; use delay=SECONDS"),
        ("busy=1", "invalid fault kind"),
        ("bad-digest=both", "use bad-digest=header|data"),
        ("delay=nan", "use 0 to 3600 seconds"),
        ("delay=-1", "use 0 to 3600 seconds"),
        ("redirect=nowhere", "give HOST:PORT"),
        ("fail,lba", "must be given once"),
        ("fail,lba=1,lba=2", "must be given once"),
        ("fail,time=1", "did you mean times"),
        ("fail,on=TEST UNIT REDY", "did you mean TEST UNIT READY"),
        ("fail,on=28", "as 0x28 or 28h"),
        ("fail,on=0x85", "does not implement"),
        ("fail,host=node-*", "set one fault for each host"),
        ("fail,host=a+b", "set one fault for each host"),
        ("fail,host=admin", "no fault affects the administrator"),
        ("fail,lba=-1", "at least 0"),
        ("fail,times=0", "at least 1"),
        ("fail,blocks=2", "blocks requires lba"),
        ("fail,probability=0", "never fire"),
        ("fail,probability=2", "use 0 to 1"),
        ("fail,seed=1", "seed requires probability"),
        ("fail,sense=3", "sense=3 is not KEY/ASC/ASCQ"),
        ("fail,sense=13/11/00", "key from 0 to F"),
        ("fail,sense=3/11/00,status=BUSY", "only CHECK CONDITION has sense data"),
        ("fail,on=login,sense=3/11/00", "only SCSI commands have sense data"),
        ("fail,status=40", "not an error status"),
        ("fail,status=GOOD", "use one of CHECK CONDITION, CONDITION MET, BUSY"),
        ("fail,on=login,status=BUSY", "not an error status of a login"),
        ("fail,on=login+read,status=BUSY", "set two faults"),
        ("hang,sense=3/11/00", "only to the fault kind fail"),
        ("fail,on=flush,lba=1", "lba cannot be combined with on=flush"),
        ("fail,on=login,lun=0", "lun cannot be combined with on=login"),
        ("fail,on=nop", "fail cannot be combined with on=nop; it applies to SCSI commands, ABORT TASK"),
        ("full,on=read", "full cannot be combined with on=read"),
        ("short=1,on=TEST UNIT READY", "short=1 cannot be combined"),
        ("bad-digest=data,on=write", "cannot be combined with on=write"),
        ("redirect=a:1,on=read", "it applies to LOGIN"),
    ],
)
def test_invalid_fault_is_rejected_with_the_choices(text: str, message: str) -> None:
    with pytest.raises(UserError, match=r"^here: ") as error:
        parse_fault(text, "here")
    assert message in str(error.value)


_FIELDS = st.builds(
    "{}={}".format,
    st.sampled_from("delay short redirect on lba blocks lun port times duration probability sense status".split()),
    st.text(max_size=6) | st.sampled_from(["read", "login", "any", "1", "9" * 5000, "1/2/3", "²", "+", "inf"]),
)


@given(st.sampled_from(["fail", "hang", "corrupt"]) | _FIELDS, st.lists(_FIELDS, max_size=3))
def test_any_text_is_parsed_or_rejected_with_a_user_error(effect: str, options: list[str]) -> None:
    try:
        fault = parse_fault(",".join([effect, *options]), "here")
    except UserError:
        return
    assert fault.match.types


def test_fault_list_skips_comments_and_rejects_bad_or_excess_lines() -> None:
    faults = parse_faults("# none yet\n\nbusy # for now\nfull\n", "faults", lun=3)
    assert [(str(each), each.match.lun) for each in faults] == [("busy", 3), ("full", 3)]
    with pytest.raises(UserError, match=r"^faults:2: invalid fault kind 'fial'"):
        parse_faults("busy\nfial\n", "faults")
    with pytest.raises(UserError, match="lun=1 contradicts LUN 3"):
        parse_faults("busy,lun=1", "faults", lun=3)
    with pytest.raises(UserError, match="exceed the limit of 1024"):
        parse_faults("busy\n" * (MAX_FAULTS + 1), "faults")


@pytest.mark.parametrize(
    ("options", "is_match"),
    [
        ("on=read,host=a,port=2,lun=1,lba=11", True),
        (f"host={HOST_A.upper()}", True),
        ("host=example:a", False),
        ("host=b", False),
        ("on=write", False),
        ("on=READ(16)", False),
        ("port=1", False),
        ("lun=0", False),
        ("lba=12", False),
        ("lba=5,blocks=5", False),
        ("lba=5,blocks=6", True),
    ],
)
def test_match_requires_every_option(options: str, is_match: bool) -> None:
    request = ReceivedRequest(READ_10, HOST_A, 2, 1, [(10, 2)])
    assert parse_fault(f"fail,{options}", "").match.includes(request) is is_match


def test_index_finds_the_same_faults_as_a_scan() -> None:
    choices = random.Random(0)

    def draw_range() -> tuple[int, int]:
        return choices.randrange(100), choices.choice([1, 1, 2, 3, 8, 9, 50, (1 << 64) - 1])

    others = ["", "", ",lun=1", ",host=a", ",host=b", ",port=2", ",on=write"]
    texts = ["fail,lba={},blocks={}".format(*draw_range()) + choices.choice(others) for _ in range(100)]
    matches = [parse_fault(text, "fault").match for text in (*texts, "fail", "fail,on=flush")]
    index = MatchIndex(matches)
    for _ in range(300):
        ranges = [choices.choice([draw_range(), (5, 0)]) for _ in range(choices.randrange(3))]
        request = ReceivedRequest(READ_10, HOST_A, choices.randint(1, 2), choices.randrange(2), ranges)
        assert index.find(request) == [position for position, match in enumerate(matches) if match.includes(request)]


def test_index_does_not_visit_the_faults_of_other_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    index = MatchIndex([Match(requests.READS, range(lba, lba + 1)) for lba in range(1000)])
    index.find(ReceivedRequest(READ_10, HOST_A, 1, 0, [(0, 1)]))

    visited = []
    monkeypatch.delattr(Match, "includes_kind")
    monkeypatch.setattr(Match, "first_block", lambda match, _: visited.append(match) or 0)
    assert index.find(ReceivedRequest(READ_10, HOST_A, 1, 0, [(500, 2)])) == [500, 501] and len(visited) == 2


def test_schedule_skips_then_selects_every_nth_request() -> None:
    assert [number for number in range(1, 12) if FaultSchedule(after=2, every=3).selects(number)] == [5, 8, 11]


def test_probability_depends_only_on_the_seed() -> None:
    def select(seed: int) -> list[int]:
        return [number for number in range(1, 1001) if FaultSchedule(probability=0.2, seed=seed).selects(number)]

    assert select(1) == select(1) != select(2)
    assert 160 < len(select(1)) < 240


def test_unit_attention_is_parsed_with_or_without_its_sense_key() -> None:
    assert parse_unit_attention("2A/09") == parse_unit_attention("6/2a/9") == 0x2A09
    with pytest.raises(UserError, match="such as 2A/09"):
        parse_unit_attention("3/11/00")
