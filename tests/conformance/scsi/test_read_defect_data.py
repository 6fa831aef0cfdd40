"""READ DEFECT DATA 10 and 12 (SBC-3 5.17, 5.18): a file has no defects."""

import pytest

pytestmark = pytest.mark.sample("one case")


@pytest.mark.parametrize("lists", range(0, 0x20, 0x08), ids=["none", "GLIST", "PLIST", "both"])
@pytest.mark.parametrize("defect_format", [0b000, 0b011, 0b100, 0b101])
async def test_requested_lists_are_returned_empty(bench, lists, defect_format):
    fields = lists | defect_format
    assert await bench.good(bytes((0x37, 0, fields, 0, 0, 0, 0, 0, 0xFF, 0))) == bytes((0, fields, 0, 0))
    assert await bench.good(bytes((0xB7, fields, 0, 0, 0, 0, 0, 0, 0, 0xFF, 0, 0))) == bytes((0, fields)) + bytes(6)
