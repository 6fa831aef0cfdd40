"""Classification of tests as passed, skipped or failed from the output of ``iscsi-test-cu -V``."""

import pytest

from tests.campaigns.libiscsi.suite_output import Outcome, Result, merge_results, parse_list, parse_output

OUTPUT = """\
    Send INQUIRY (Expecting SUCCESS) evpd:0 page_code:00 alloc_len:64
Suite: Read10
  Test: Simple ...
    Send READ10 (Expecting SUCCESS) LBA:0 blocks:1
    [OK] READ10 returned SUCCESS NO SENSE(0x00) (null)(0x0000)
passed
  Test: BeyondEol ...
    Send READ10 (Expecting CHECK_CONDITION) LBA:131072 blocks:1
    [FAILED] READ10 successful but should have failed
FAILED
    1. test_read10_beyond_eol.c:55  - CU_ASSERT_EQUAL(_r,0)
    2. test_read10_beyond_eol.c:66  - CU_ASSERT_EQUAL(_r,0)    Send PRIN/READ_KEYS
Suite: NoMedia
  Test: NoMediaSBC ...
    Test that Medium commands fail when medium is ejected on SBC devices
    [SKIPPED] LUN is not removable. Skipping test.
passed    Send PRIN/READ_KEYS
Suite: iSCSITMF
  Test: LUNResetSimpleAsync ...passed    Send PRIN/READ_KEYS
    [FAILED] PRIN command: failed with sense. RESERVATION CONFLICT

Run Summary:    Type  Total    Ran Passed Failed Inactive
              suites      3      3    n/a      0        0
               tests      4      4      3      1        0
             asserts     12     12     10      2      n/a
"""


def parse(output: str) -> tuple[dict[str, Result], str]:
    results, complaint = parse_output(output.splitlines(keepends=True))
    return dict(results), complaint


def test_each_test_is_classified_with_its_reason() -> None:
    results, complaint = parse(OUTPUT)
    assert complaint == ""
    assert {test: result.outcome for test, result in results.items()} == {
        "Read10.Simple": Outcome.PASSED,
        "Read10.BeyondEol": Outcome.FAILED,
        "NoMedia.NoMediaSBC": Outcome.SKIPPED,
        "iSCSITMF.LUNResetSimpleAsync": Outcome.SKIPPED,
    }
    assert results["Read10.BeyondEol"].reason.startswith("test_read10_beyond_eol.c:55")
    assert results["NoMedia.NoMediaSBC"].reason == "[SKIPPED] LUN is not removable. Skipping test."
    assert results["iSCSITMF.LUNResetSimpleAsync"].reason == "the test produced no output"


def test_partly_skipped_test_counts_as_skipped() -> None:
    results, _ = parse(OUTPUT.replace("    [OK] READ10", "    [SKIPPING] No MAXIMUM\n    [OK] READ10"))
    assert results["Read10.Simple"].outcome is Outcome.SKIPPED


def test_output_that_ends_during_a_test_fails_that_test() -> None:
    results, complaint = parse(OUTPUT.partition("passed")[0])
    assert results == {"Read10.Simple": Result(Outcome.FAILED, "the tool exited before the test finished")}
    assert "Read10.Simple" in complaint


@pytest.mark.parametrize(
    "output",
    [
        OUTPUT.replace("4      4      3      1", "4      4      4      0"),
        OUTPUT.replace("4      4      3      1", "5      4      3      1"),
        OUTPUT.replace("4      4      3      1", "5      5      4      1"),
        OUTPUT.partition("Run Summary")[0],
        "no tests\n",
    ],
    ids=["failure not in the summary", "not all ran", "one more", "no summary", "nothing"],
)
def test_inconsistent_or_missing_summary_is_reported(output: str) -> None:
    assert parse(output)[1]


def test_last_result_of_a_repeated_test_counts() -> None:
    again = OUTPUT.replace("Suite: NoMedia", "Suite: Read10\n  Test: BeyondEol ...\n    Send\npassed\nSuite: NoMedia")
    results, complaint = parse(again.replace("4      4      3      1", "5      5      4      1"))
    assert (results["Read10.BeyondEol"].outcome, complaint) == (Outcome.PASSED, "")


def test_merged_result_prefers_failed_then_passed_then_skipped() -> None:
    failed, passed, skipped, none = (Result(outcome) for outcome in Outcome)
    assert merge_results(failed, passed) == merge_results(passed, failed) == failed
    assert merge_results(passed, skipped) == merge_results(skipped, passed) == passed
    assert merge_results(skipped, none) == merge_results(none, skipped) == skipped


def test_list_parser_keeps_only_the_tests_of_the_all_family() -> None:
    assert parse_list(["ALL", "ALL.Read6", "ALL.Read6.Simple\n", "SCSI.Read6.Simple", ""]) == ["Read6.Simple"]
