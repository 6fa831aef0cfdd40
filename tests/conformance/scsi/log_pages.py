"""Helpers that read the error counter log pages."""

from tests.support.scsi_codecs import decode_log_page, decode_log_parameters

READ = "28 00 00000000 00 0001"
WRITE = "2a 00 00000000 00 0001"
VERIFY = "2f 02 00000000 00 0001"
WRITE_ERRORS = 0x02
READ_ERRORS = 0x03
VERIFY_ERRORS = 0x05
SELF_TESTS = 0x10
EXCEPTIONS = 0x2F


def log_sense(page, *, subpage=0, control=1, pointer=0, length=0xFFFF):
    return bytes((0x4D, 0, control << 6 | page, subpage, 0)) + pointer.to_bytes(2, "big") + length.to_bytes(2, "big")


async def page_of(bench, page, **options):
    data = await bench.good(log_sense(page, **options))
    assert int.from_bytes(data[2:4], "big") == len(data) - 4
    return decode_log_page(data)


async def uncorrected(bench, page, **options):
    """Return TOTAL UNCORRECTED ERRORS, parameter 0006h (SPC-4 table 362)."""
    parameters = dict(decode_log_parameters((await page_of(bench, page, **options))[2]))
    assert list(parameters) == [0x0006]
    return int.from_bytes(parameters[0x0006], "big")
