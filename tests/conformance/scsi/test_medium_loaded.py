"""Loading a medium raises MEDIUM MAY HAVE CHANGED (28h/00h) for the other nexuses (SBC-3 4.4, SAM-5 5.14)."""

EJECT = "1b 00 00 00 02"
LOAD = "1b 00 00 00 03"
START = "1b 00 00 00 01"
STOP = "1b 00 00 00 00"


async def test_load_raises_unit_attention_for_other_nexuses(removable_bench):
    bench = removable_bench
    await bench.good(EJECT)
    await bench.good(LOAD)
    await bench.good("00")
    sense = await bench.refused("00", nexus=bench.nexus_b)
    assert (sense.sense_key, sense.asc_ascq) == (0x6, 0x2800)
    await bench.good("00", nexus=bench.nexus_b)


async def test_load_of_loaded_medium_raises_no_unit_attention(removable_bench):
    await removable_bench.good(LOAD)
    await removable_bench.good("00", nexus=removable_bench.nexus_b)


async def test_load_is_rejected_while_removal_is_prevented(removable_bench):
    bench = removable_bench
    await bench.good(EJECT)
    await bench.good("1e 00 00 00 01", nexus=bench.nexus_b)
    sense = await bench.refused(LOAD)
    assert (sense.sense_key, sense.asc_ascq) == (0x5, 0x5302)
    await bench.good("1e 00 00 00 00", nexus=bench.nexus_b)
    await bench.good(LOAD)


async def test_stop_and_start_raise_no_unit_attention(removable_bench):
    for cdb in (STOP, "00", START, "00"):
        await removable_bench.good(cdb)
    await removable_bench.good("00", nexus=removable_bench.nexus_b)
