"""The hosts' I/O and the latencies in ``pairvol status -v``."""

from dataclasses import replace

from target.api.array_report import ArrayReport, HostReport, IoReport, Operations, UnitReport
from target.api.commands.status import Status
from target.api.health_report import SiteSummary, VolumeHealth
from target.health.cli.io_view import format_io
from target.runtime.output.blocks import format_plain

IDLE = UnitReport(0, "db", 1 << 20, 512, "db.img", "db", "", 0, 0, 0, 0)
NODE = IoReport(writes=Operations(10, 40960, 0.01), flushes=Operations(10, 0, 0.2, 2, 0.122))
BUSY = replace(IDLE, hosts=(HostReport("node1", NODE),), disk=IoReport(flushes=Operations(10, 0, 0.02, 2, 0.003)))


def make_status(unit, at_peer, now=100.0):
    array = ArrayReport("", "", "", 0, now, (unit,), (), link_round_trips=Operations(4, 0, 0.002, 1, 0.0004))
    return Status(
        sites=(SiteSummary("berlin", "1"), SiteSummary("paris", "2")),
        volumes=(VolumeHealth("db", 0, 1 << 20, "active/active", "db", "db", (), "in sync"),),
        array=array,
        peer_array=at_peer and replace(array, units=(at_peer,)),
    )


def test_commands_both_disks_and_the_link_have_their_own_latencies():
    at_peer = replace(IDLE, disk=IoReport(flushes=Operations(10, 0, 0.19, 2, 0.12)))
    assert format_plain(format_io(make_status(BUSY, at_peer))) == [
        "HOST   SITE    VOLUME  READ  WRITTEN            FLUSHED",
        "node1  berlin  db      -     10 cmds, 40.0 KiB  10 cmds",
        "",
        "Mean latency in the last 10 s (and since the start)",
        "VOLUME  LATENCY OF          READ  WRITE        FLUSH",
        "db      commands at berlin  -     - (1.00 ms)  61 ms (20 ms)",
        "db      disk at berlin      -     -            1.50 ms (2.00 ms)",
        "db      disk at paris       -     -            60 ms (19 ms)",
        "link to paris: round trip 0.40 ms (0.50 ms)",
        "",
    ]


def test_disk_of_an_absent_or_older_peer_is_unknown():
    for at_peer in (None, IDLE):
        row = format_plain(format_io(make_status(BUSY, at_peer)))[-3]
        assert row.split() == ["db", "disk", "at", "paris", "unknown", "unknown", "unknown"]


def test_second_status_shows_the_rates_of_a_host_at_the_peer():
    later = replace(BUSY, hosts=(HostReport("node1", replace(NODE, writes=Operations(210, 40960 + (2 << 20), 1))),))
    lines = format_plain(format_io(make_status(IDLE, later, 102.0), make_status(IDLE, BUSY)))
    assert lines[1] == "node1  paris  db      -     100 cmds/s, 1.0 MiB/s  0 cmds/s"


def test_first_operation_that_hangs_shows_its_age():
    unit = replace(BUSY, disk=IoReport(writes=Operations(waiting_seconds=12.3)))
    assert "waiting for 12 s (-)" in format_plain(format_io(make_status(unit, None)))[-4]
