"""The table of verdicts on a backing store."""

from itertools import product

import pytest

from target.store_identity.verdict import FileMatch, IdMatch, SampleMatch, StoreEvidence, judge_store

_TABLE = """
event                           | ID      file          samples      flags         | local     snapshots replica   added
restart or late mount           | own     as_closed     equal                      | same      same      same      same
crash                           | own     unknown       equal                      | same      same      same      same
crash without a sample          | own     unknown       depleted                   | unproven  unproven  unproven  -
tar or rsync -a                 | unknown as_closed     unknown                    | same      same      same      same
touch                           | own     touched       equal                      | unproven  unproven  unproven  -
cp -r                           | unknown touched       equal                      | unproven  unproven  unproven  -
renamed device                  | unknown unknown       equal        device        | unproven  unproven  unproven  -
renamed unused device           | unknown unknown       closed_empty device blank  | unproven  unproven  unproven  -
disk in place of an unused one  | unknown unknown       closed_empty device        | foreign   foreign   foreign   new
blank device after a crash      | unknown unknown       depleted     device blank  | foreign   foreign   foreign   new
blank file                      | unknown touched       different    blank         | foreign   foreign   new       new
other disk                      | unknown unknown       different    device        | foreign   foreign   foreign   new
clone of another volume         | other   as_closed     equal                      | foreign   foreign   foreign   new
recreated device                | own     unknown       different    device blank  | empty     empty     empty     new
reverted device                 | own     unknown       different    device        | changed   changed   changed   new
change that keeps the mtime     | own     as_closed     different                  | changed   changed   changed   new
file from a backup              | own     other_version equal                      | rewritten changed   rewritten -
image copied into unused file   | own     touched       closed_empty               | rewritten changed   rewritten -
zeroed file                     | own     touched       different    blank         | empty     empty     rewritten -
file that an operator creates   | unknown other_version different    no_bytes      | new       empty     new       new
"""
_ROWS = [row.split("|") for row in _TABLE.strip().splitlines()[1:]]
_VOLUMES: list[dict[str, bool]] = [
    {},
    {"has_snapshots": True},
    {"is_replica": True, "has_snapshots": True},
    {"is_expected": False},
]


@pytest.mark.parametrize(("facts", "verdicts"), [row[1:] for row in _ROWS], ids=[row[0].strip() for row in _ROWS])
def test_event_has_its_verdict_for_each_kind_of_volume(facts: str, verdicts: str) -> None:
    volume_id, file, samples, *flags = facts.upper().split()
    store = {"is_blank": "BLANK" in flags, "is_device": "DEVICE" in flags, "has_no_bytes": "NO_BYTES" in flags}
    for volume, expected in zip(_VOLUMES, verdicts.split(), strict=True):
        evidence = StoreEvidence(IdMatch[volume_id], FileMatch[file], SampleMatch[samples], **store, **volume)
        assert expected in ("-", judge_store(evidence)), volume


def test_store_with_a_differing_sample_is_never_recognized() -> None:
    for volume_id, file, flags in product(IdMatch, FileMatch, product((False, True), repeat=6)):
        assert not judge_store(StoreEvidence(volume_id, file, SampleMatch.DIFFERENT, *flags)).is_recognized
