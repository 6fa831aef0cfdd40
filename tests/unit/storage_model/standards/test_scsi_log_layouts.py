"""The layouts of log pages, against bytes that ``sg_logs --in --pcb`` of sg3_utils 1.46 decodes to the same values."""

from storage_model.standards import scsi_log as log
from storage_model.standards.scsi_log import LogPage


def test_counter_is_where_sg_logs_reads_it() -> None:
    """_PAGE and _PARAMETER."""
    counter = log.log_parameter(log.TOTAL_UNCORRECTED_ERRORS, log.BOUNDED_COUNTER, (7).to_bytes(8))
    page = log.log_page(LogPage.READ_ERROR_COUNTERS, counter)
    assert page == bytes.fromhex("83 00 000c  0006 02 08 0000000000000007")


def test_binary_list_is_where_sg_logs_reads_it() -> None:
    parameter = log.log_parameter(0, log.BINARY_LIST, b"\0\0\xff")
    assert log.log_page(LogPage.INFORMATIONAL_EXCEPTIONS, parameter) == bytes.fromhex("af 00 0007  0000 03 03 0000ff")


def test_supported_pages_are_where_sg_logs_reads_them() -> None:
    assert log.supported_pages([0, 2, 0x2F]) == bytes.fromhex("00 00 0003  00 02 2f")
    assert log.supported_subpages([(0, 0), (0, 0xFF)]) == bytes.fromhex("40 ff 0004  0000 00ff")
