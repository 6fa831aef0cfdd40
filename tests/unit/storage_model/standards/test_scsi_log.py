"""The encoding of log pages (SPC-4 7.3.2)."""

import construct
import pytest

from storage_model.standards import scsi_log as log
from storage_model.standards.scsi_log import LogPage
from tests.support.scsi_codecs import decode_log_page, decode_log_parameters


def test_parameter_and_page_have_the_standard_layout():
    parameter = log.log_parameter(log.TOTAL_UNCORRECTED_ERRORS, log.BOUNDED_COUNTER, (7).to_bytes(8, "big"))
    assert parameter.hex() == "000602080000000000000007"
    page = log.log_page(LogPage.READ_ERROR_COUNTERS, parameter)
    assert page.hex() == "8300000c" + parameter.hex()
    assert decode_log_page(page) == (LogPage.READ_ERROR_COUNTERS, 0, parameter)
    assert decode_log_parameters(parameter * 2) == [(6, (7).to_bytes(8, "big"))] * 2


def test_truncated_page_is_rejected():
    with pytest.raises(construct.ConstructError):
        decode_log_page(bytes.fromhex("8300000c0006"))
