"""Parsing of fault injection specifications, and the blocks that a fault applies to."""

import pytest

from storage_model.errors import UserError
from storage_model.fault import MAX_FAULTS, Access, Fault, FaultKind, parse_fault, parse_faults


@pytest.mark.parametrize(
    ("spec", "fault"),
    [
        ("fail", Fault(FaultKind.FAIL)),
        ("fail,on=read,lba=100", Fault(FaultKind.FAIL, Access.READ, 100)),
        ("fail,lba=0x10,blocks=8,times=2,sense=4h/44h/0", Fault(FaultKind.FAIL, None, 16, 8, 2, sense=(4, 0x4400))),
        ("delay=0.25,on=write", Fault(FaultKind.DELAY, Access.WRITE, seconds=0.25)),
        ("busy,times=3", Fault(FaultKind.BUSY, times=3)),
        ("full", Fault(FaultKind.FULL)),
    ],
)
def test_specification_is_parsed_and_round_trips(spec: str, fault: Fault) -> None:
    assert parse_fault(spec, "here") == fault
    assert parse_fault(str(fault), "here") == fault


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ("", "use fail, full, busy or delay=SECONDS"),
        ("delay", "invalid fault kind"),
        ("busy=1", "invalid fault kind"),
        ("delay=soon", "soon"),
        ("delay=nan", "use 0 to 3600 seconds"),
        ("delay=-1", "use 0 to 3600 seconds"),
        ("fail,lba", "invalid or repeated option 'lba'"),
        ("fail,lba=1,lba=2", "invalid or repeated option 'lba=2'"),
        ("fail,on=verify", "verify"),
        ("fail,lba=-1", "lba must be at least 0"),
        ("fail,times=0", "times must be at least 1"),
        ("fail,sense=3", "sense=3 is not KEY/ASC/ASCQ"),
        ("fail,on=flush,lba=1", "lba cannot be combined with on=flush"),
        ("busy,lba=1", "lba and sense apply only to the fault kind fail"),
        ("full,on=read", "applies only to writes"),
    ],
)
def test_invalid_specification_is_rejected(spec: str, message: str) -> None:
    with pytest.raises(UserError, match=r"^here: ") as error:
        parse_fault(spec, "here")
    assert message in str(error.value)


def test_fault_file_skips_comments_and_rejects_bad_or_excess_lines() -> None:
    assert parse_faults("# none yet\n\nbusy # for now\nfull\n", "faults") == (
        Fault(FaultKind.BUSY),
        Fault(FaultKind.FULL),
    )
    with pytest.raises(UserError, match=r"^faults:2: invalid fault kind 'fial'"):
        parse_faults("busy\nfial\n", "faults")
    with pytest.raises(UserError, match="exceed the limit of 1024"):
        parse_faults("busy\n" * (MAX_FAULTS + 1), "faults")


@pytest.mark.parametrize(
    ("lba", "blocks", "first"), [(0, 10, None), (0, 11, 10), (9, 4, 10), (11, 1, 11), (11, 9, 11), (12, 1, None)]
)
def test_first_block_is_the_start_of_the_overlap_with_the_fault(lba: int, blocks: int, first: int | None) -> None:
    assert Fault(FaultKind.FAIL, lba=10, blocks=2).first_block(lba, blocks) == first
