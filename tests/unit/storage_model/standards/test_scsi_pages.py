"""VPD and parameter data codecs."""

import pytest

from storage_model.standards import scsi_pages as pages
from tests.support.scsi_codecs import unmap_parameter_list


def test_designators_round_trip_and_tolerate_truncation():
    designators = [*pages.unit_designators("30095-7"), *pages.port_designators("iqn.2026-11.org.pairvol:a", 2)]
    page = pages.vpd_page(0x83, b"".join(designator.encode() for designator in designators))
    assert pages.decode_designators(page) == designators
    for cut in range(len(page)):
        assert pages.decode_designators(page[:cut]) == designators[: len(pages.decode_designators(page[:cut]))]


def test_unit_designators_are_derived_from_the_name():
    assert pages.unit_designators("30095-7") == pages.unit_designators("30095-7")
    assert pages.unit_designators("30095-7")[0] != pages.unit_designators("30095-8")[0]


def test_port_designators_specify_the_iscsi_protocol():
    """SPC-4 7.8.6.1: PIV and PROTOCOL IDENTIFIER 5h."""
    for designator in pages.port_designators("iqn.2026-11.org.pairvol:a", 1):
        encoded = designator.encode()
        assert encoded[0] >> 4 == 5 and encoded[1] & 0x80


@pytest.mark.parametrize(
    ("text", "length", "expected"), [("ab", 4, b"ab  "), ("abcdef", 4, b"abcd"), ("a\x00ü", 4, b"a?? ")]
)
def test_ascii_field_is_padded_truncated_and_sanitized(text, length, expected):
    assert pages.ascii_field(text, length) == expected


def test_unmap_parameter_list_has_the_standard_layout():
    """SBC-3 table 117."""
    assert unmap_parameter_list([(1, 2)]).hex() == "001600100000000000000000000000010000000200000000"
