"""MODE SENSE: page selection by PAGE CODE and SUBPAGE CODE (SPC-4 table 189), and the page contents."""

import pytest

pytestmark = pytest.mark.sample("one case")

PAGES = {
    # SBC-3 6.5.8: read-write error recovery.
    (0x01, 0x00): "01 0a" + "00" * 10,
    # SPC-4 7.5.10: disconnect-reconnect, no limits.
    (0x02, 0x00): "02 0e" + "00" * 14,
    # SBC-3 6.5.6: caching, WCE.
    (0x08, 0x00): "08 12 04" + "00" * 17,
    # SPC-4 7.5.8: control, simple commands may be reordered, no busy timeout.
    (0x0A, 0x00): "0a 0a 00 10 00 40 00 00 ff ff 00 00",
    # SPC-4 7.5.9: control extension, IALUAE.
    (0x0A, 0x01): "4a 01 00 1c 01" + "00" * 27,
    # SPC-4 7.5.11: informational exceptions control. smartd 7.3 skips a disk with DEXCPT: "IE (SMART) not enabled".
    (0x1C, 0x00): "1c 0a" + "00" * 10,
}
CHANGEABLE = {
    (0x01, 0x00): "01 0a" + "00" * 10,
    (0x02, 0x00): "02 0e" + "00" * 14,
    (0x08, 0x00): "08 12 04" + "00" * 17,  # WCE
    (0x0A, 0x00): "0a 0a 04 00 08" + "00" * 7,  # D_SENSE, SWP
    (0x0A, 0x01): "4a 01 00 1c" + "00" * 28,
    (0x1C, 0x00): "1c 0a" + "00" * 10,
}


def joined(*keys, values=PAGES):
    return b"".join(bytes.fromhex(values[key]) for key in keys)


async def pages(bench, page, subpage, *, control=0):
    """Return the pages without block descriptors, and assert that MODE SENSE(6) and (10) agree."""
    six = await bench.good(bytes((0x1A, 0x08, control << 6 | page, subpage, 0xFF, 0)))
    ten = await bench.good(bytes((0x5A, 0x08, control << 6 | page, subpage, 0, 0, 0, 0xFF, 0xFF, 0)))
    assert six[0] == len(six) - 1 and int.from_bytes(ten[:2], "big") == len(ten) - 2
    assert six[4:] == ten[8:]
    return six[4:]


@pytest.mark.parametrize("key", PAGES, ids=lambda key: f"{key[0]:02X}h-{key[1]:02X}h")
@pytest.mark.parametrize(
    ("control", "values"), [(0, PAGES), (1, CHANGEABLE), (2, PAGES)], ids=["current", "changeable", "default"]
)
async def test_each_page_has_the_expected_contents(bench, key, control, values):
    assert await pages(bench, *key, control=control) == joined(key, values=values)


async def test_page_3fh_returns_all_pages_in_order_without_subpages(bench):
    assert await pages(bench, 0x3F, 0x00) == joined(*(key for key in PAGES if key[1] == 0))


async def test_page_3fh_subpage_ffh_returns_all_pages_and_subpages(bench):
    assert await pages(bench, 0x3F, 0xFF) == joined(*PAGES)


async def test_subpage_ffh_returns_the_page_and_its_subpages(bench):
    assert await pages(bench, 0x0A, 0xFF) == joined((0x0A, 0), (0x0A, 1))
    assert await pages(bench, 0x08, 0xFF) == joined((0x08, 0))


@pytest.mark.parametrize("control", [0, 1, 2], ids=["current", "changeable", "default"])
async def test_page_00h_is_the_header_and_the_block_descriptor(bench, control):
    """Linux requests page 00h to detect write protection, and other initiators request it too. tgt supports it."""
    assert await pages(bench, 0x00, 0x00, control=control) == b""
    all_pages = await bench.good("1a 00 3f 00 ff")
    assert await bench.good(bytes((0x1A, 0, control << 6, 0, 0xFF))) == b"\x0b" + all_pages[1:12]


@pytest.mark.parametrize(
    ("page", "subpage", "pointer"),
    [(0x03, 0, 2), (0x00, 1, 2), (0x00, 0xFF, 2), (0x3E, 0xFF, 2), (0x0A, 2, 3), (0x08, 1, 3), (0x3F, 1, 3)],
)
async def test_unsupported_page_or_subpage_is_rejected(bench, page, subpage, pointer):
    sense = await bench.refused(bytes((0x1A, 0, page, subpage, 0xFF, 0)))
    assert (sense.asc_ascq, sense.field_pointer) == (0x2400, pointer)
