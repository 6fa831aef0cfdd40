"""LOG SENSE (SPC-4 6.8) and the log pages (SPC-4 7.3)."""

import pytest

from tests.conformance.scsi.log_pages import (
    EXCEPTIONS,
    READ,
    READ_ERRORS,
    SELF_TESTS,
    VERIFY,
    VERIFY_ERRORS,
    WRITE,
    WRITE_ERRORS,
    log_sense,
    page_of,
    uncorrected,
)
from tests.support.scsi_codecs import decode_log_parameters

pytestmark = pytest.mark.sample("one case")


async def test_supported_pages_are_sorted_and_readable(bench):
    """SPC-4 7.3.17."""
    code, subpage, body = await page_of(bench, 0x00)
    assert (code, subpage) == (0x00, 0x00)
    assert body == bytes((0x00, WRITE_ERRORS, READ_ERRORS, VERIFY_ERRORS, SELF_TESTS, EXCEPTIONS))
    for page in body:
        assert (await page_of(bench, page))[0] == page


async def test_subpage_ffh_lists_pages_and_subpages(bench):
    """SPC-4 7.3.18: pairs of page code and subpage code."""
    data = await bench.good(log_sense(0x00, subpage=0xFF))
    assert data[0] == 0x40 and data[1] == 0xFF  # SPF
    assert data[4:] == b"\x00\x00\x00\xff\x02\x00\x03\x00\x05\x00\x10\x00\x2f\x00"


async def test_pages_disable_saving(bench):
    """SPC-4 7.3.2.1: DS is 1 because no parameter is saved. The supported-pages lists have no DS bit."""
    assert (await bench.good(log_sense(READ_ERRORS)))[0] == 0x80 | READ_ERRORS
    assert (await bench.good(log_sense(0x00)))[0] == 0x00


@pytest.mark.parametrize(
    ("method", "cdb", "page"),
    [("read", READ, READ_ERRORS), ("write", WRITE, WRITE_ERRORS), ("read", VERIFY, VERIFY_ERRORS)],
)
async def test_medium_errors_are_counted(bench, method, cdb, page):
    """SPC-4 7.3.7: each error is counted only on the page for its operation."""
    bench.volume.fail(method)
    for _ in range(2):
        assert (await bench.refused(cdb, b"x" * 512)).sense_key == 0x3
    for each in (WRITE_ERRORS, READ_ERRORS, VERIFY_ERRORS):
        assert await uncorrected(bench, each) == (2 if each == page else 0)


async def test_default_values_are_zero(bench):
    """SPC-4 table 179: PC 11b."""
    bench.volume.fail("read")
    await bench.refused(READ)
    assert await uncorrected(bench, READ_ERRORS, control=3) == 0
    assert await uncorrected(bench, READ_ERRORS, control=1) == 1


async def test_self_test_log_has_twenty_unused_entries(bench):
    _, _, body = await page_of(bench, SELF_TESTS)
    assert decode_log_parameters(body) == [(code, bytes(16)) for code in range(1, 21)]


async def test_informational_exceptions_page_reports_no_exception(bench):
    """SPC-4 7.3.9: ASC and ASCQ are 0, and the temperature is unknown."""
    _, _, body = await page_of(bench, EXCEPTIONS)
    assert decode_log_parameters(body) == [(0, b"\0\0\xff\xff")]


@pytest.mark.parametrize(
    ("cdb", "pointer"),
    [
        (log_sense(0x0D), 2),  # the temperature page is not supported
        (log_sense(0x3F), 2),
        (log_sense(READ_ERRORS, subpage=1), 3),
        (log_sense(READ_ERRORS, subpage=0xFF), 3),
        (log_sense(0x00, subpage=1), 3),
        (log_sense(READ_ERRORS, control=0), 2),  # no thresholds
        (log_sense(READ_ERRORS, control=2), 2),
        (log_sense(READ_ERRORS, pointer=7), 5),  # beyond the last parameter
        (log_sense(0x00, pointer=1), 5),
    ],
    ids=lambda value: value.hex() if isinstance(value, bytes) else str(value),
)
async def test_unsupported_page_or_field_is_rejected(bench, cdb, pointer):
    """SPC-4 6.8: INVALID FIELD IN CDB."""
    sense = await bench.refused(cdb)
    assert (sense.asc_ascq, sense.field_pointer) == (0x2400, pointer)


async def test_saving_is_refused(bench):
    """SPC-4 6.8: SP."""
    sense = await bench.refused("4d 01 43 00 00 0000 00ff 00")
    assert (sense.asc_ascq, sense.field_pointer, sense.bit_pointer) == (0x2400, 1, 0)


async def test_parameter_pointer_includes_the_addressed_parameter(bench):
    """SPC-4 6.8."""
    assert await uncorrected(bench, READ_ERRORS, pointer=6) == 0
