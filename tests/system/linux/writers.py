"""Hosts that append numbered records to ext4, each on its own part of a shared disk."""

import itertools

from target.testing.harness.processes import ROOT
from target.testing.linux.host import LinuxHost
from tests.support.clusters.records import Acknowledged, missing, parse, parse_errors

_PART_SECTORS = 32768
_LOG = "/run/acknowledged"


class Writer:
    """A writer in the host ``nodeN``, which starts at once."""

    def __init__(self, host: LinuxHost, disk: str) -> None:
        self.host = host
        self._index = int(host.name.removeprefix("node")) - 1
        host.run(f"""
            dmsetup create own --table "0 {_PART_SECTORS} linear {disk} {self._index * _PART_SECTORS}"
            mkfs.ext4 -q -E nodiscard /dev/mapper/own
            mount /dev/mapper/own /mnt
            touch {_LOG}
            PAUSE_SECONDS=0.05 python {ROOT}/tests/support/clusters/guest/records.py /mnt/records {_LOG} &
        """)

    def list_records(self) -> list[Acknowledged]:
        """Return the records whose fsync has succeeded, and check that there was no I/O error."""
        log = self.host.run(["cat", _LOG]).stdout
        assert not parse_errors(log), f"{self.host.name} had an I/O error"
        return parse(log, self._index)

    def wait_for_record(self) -> int:
        """Wait until a write that starts from now on has succeeded, and return the number of records."""
        count = len(self.list_records())
        self.host.wait_until(f"[ $(grep -vc '#' {_LOG}) -gt {count + 1} ] || grep '#.*Errno' {_LOG}")
        return len(self.list_records())

    def measure_pause(self, first: int, last: int) -> float:
        """Return the longest pause in seconds between two results of :meth:`wait_for_record`."""
        records = self.list_records()[first - 1 : last]
        return max(after.time - before.time for before, after in itertools.pairwise(records))

    def check(self) -> None:
        """Check that the disk has every acknowledged record, and that the kernel has logged no error."""
        records = self.list_records()
        assert not missing(records, self.host.run("dd if=/mnt/records bs=64k iflag=direct").stdout)
        self.host.run("! dmesg | grep -E 'I/O error, dev dm-|EXT4-fs (error|warning)'")
