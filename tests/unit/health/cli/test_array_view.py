"""The output of ``pairvol status -v``."""

from dataclasses import replace

import pytest

from target.api.array_report import ArrayReport, SessionReport, UnitReport
from target.health.cli.array_view import format_array_report
from target.runtime.output.blocks import (
    format_plain,
)

DISK = UnitReport(0, "disk", 64 << 20, 512, "/srv/disk.img", "data0", "RESERVE by iqn.example:a", 10, 40960, 2, 1024)
REPORT = ArrayReport(
    "iqn.example:array", "30095", "0.2.0", 1000.0, 4661.0, (DISK,),
    (SessionReport("iqn.example:a", "800000000001", "192.0.2.1:5000", 2, 4600.0),),
)  # fmt: skip


def test_report_shows_only_the_selected_volumes() -> None:
    report = replace(REPORT, units=(DISK, replace(DISK, lun=1, volume="unrelated")))
    assert format_plain(format_array_report(report, [0])) == [
        "iqn.example:array  version 0.2.0, up 61 min",
        "",
        "VOLUME  RESERVED                  BACKING STORE",
        "disk    RESERVE by iqn.example:a  /srv/disk.img",
        "",
        "HOST           ADDRESS         PORTAL GROUP  UPTIME",
        "iqn.example:a  192.0.2.1:5000  2             61 s",
    ]


def test_report_round_trips_and_malformed_input_is_rejected() -> None:
    assert ArrayReport.decode(REPORT.encode()) == REPORT
    with pytest.raises(ValueError, match="malformed array report"):
        ArrayReport.decode(b'{"name": "x"}')
    with pytest.raises(ValueError, match="Expecting"):
        ArrayReport.decode(REPORT.encode()[:-1])
