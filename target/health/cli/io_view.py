"""The part of ``pairvol status -v`` that shows who causes I/O, and whether a disk or the link delays it."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from storage_model.options.sizes import format_bytes
from target.api.array_report import ArrayReport, IoReport, Operations, UnitReport
from target.api.commands.status import Status
from target.runtime.io_counters import RECENT_SECONDS
from target.runtime.output.blocks import TITLE, Block, Paragraph, Styled, Table

_HOST_COLUMNS = "HOST", "SITE", "VOLUME", "READ", "WRITTEN", "FLUSHED"
_LATENCY_COLUMNS = "VOLUME", "LATENCY OF", "READ", "WRITE", "FLUSH"


@dataclass(frozen=True, slots=True)
class _Replica:
    """A volume at one site. ``unit`` is None if that site has not reported it. ``now`` is the time of its report."""

    volume: str
    site: str
    unit: UnitReport | None
    now: float


def format_io(status: Status, before: Status | None = None) -> list[Block]:
    """Return the I/O of each host and the latencies of both sites, for the volumes of ``status`` that hosts have used.

    If ``before`` holds an earlier status, the hosts' I/O is shown as rates since then.
    """
    volumes = [each for each in _list_volumes(status) if any(one.unit and one.unit.hosts for one in each)]
    earlier = {(one.volume, one.site): one for each in _list_volumes(before) for one in each} if before else {}
    hosts = [row for each in volumes for one in each for row in _list_hosts(one, earlier.get((one.volume, one.site)))]

    latencies: list[Block] = []
    if volumes:
        latencies.append(Table(_LATENCY_COLUMNS, [row for each in volumes for row in _list_latencies(each)]))
    if status.array is not None and status.array.link_round_trips.count:
        round_trip = _format_latency([status.array.link_round_trips])
        latencies.append(Paragraph("", f"link to {status.sites[-1].name}: round trip {round_trip}"))

    title = Styled(f"Mean latency in the last {RECENT_SECONDS:g} s (and since the start)", TITLE)
    blocks: list[Block] = [Table(_HOST_COLUMNS, sorted(hosts)), ""] if hosts else []
    return [*blocks, Paragraph("", title), *latencies, ""] if latencies else blocks


def _list_volumes(status: Status) -> Iterator[list[_Replica]]:
    """Yield the replicas of each volume that the status has selected, starting with this site's."""
    assert status.array is not None
    selected = {volume.lun for volume in status.volumes}
    peer = status.peer_array or ArrayReport("", "", "", 0, 0, (), ())
    at_peer = {unit.pair: unit for unit in peer.units}
    for unit in status.array.units:
        if unit.lun in selected:
            replicas = [_Replica(unit.volume, status.sites[0].name, unit, status.array.now)]
            if unit.pair:
                replicas.append(_Replica(unit.volume, status.sites[-1].name, at_peer.get(unit.pair), peer.now))
            yield replicas


def _list_hosts(replica: _Replica, before: _Replica | None) -> Iterator[tuple[str, ...]]:
    seconds = 0.0
    earlier = {}
    if before is not None and before.unit is not None:
        seconds = replica.now - before.now
        earlier = {each.host: each.io for each in before.unit.hosts}

    for each in () if replica.unit is None else replica.unit.hosts:
        old = earlier.get(each.host, IoReport())
        kinds = (each.io.reads, old.reads), (each.io.writes, old.writes), (each.io.flushes, old.flushes)
        yield each.host, replica.site, replica.volume, *(_format_amount(*kind, seconds) for kind in kinds)


def _format_amount(now: Operations, before: Operations, seconds: float) -> str:
    """Return the commands and their bytes: as rates if ``seconds`` have passed since ``before``, else as totals."""
    if not now.count:
        return "-"
    count, length, suffix = now.count, now.total_bytes, ""
    if seconds > 0 and count >= before.count:  # otherwise the array has restarted
        count = round((count - before.count) / seconds)
        length = round((length - before.total_bytes) / seconds)
        suffix = "/s"
    return f"{count} cmds{suffix}" + (f", {format_bytes(length)}{suffix}" if now.total_bytes else "")


def _list_latencies(replicas: Sequence[_Replica]) -> Iterator[tuple[str, ...]]:
    """Yield the rows of one volume: the hosts' commands at each site that has any, and then each disk."""
    for each in replicas:
        if each.unit is not None and each.unit.hosts:
            yield each.volume, f"commands at {each.site}", *_format_latencies([host.io for host in each.unit.hosts])
    for each in replicas:
        disk = None if each.unit is None else each.unit.disk
        yield each.volume, f"disk at {each.site}", *(["unknown"] * 3 if disk is None else _format_latencies([disk]))


def _format_latencies(reports: Sequence[IoReport]) -> list[str]:
    kinds = zip(*((each.reads, each.writes, each.flushes) for each in reports), strict=True)
    return list(map(_format_latency, kinds))


def _format_latency(parts: Sequence[Operations]) -> str:
    """Return the recent and the overall mean of ``parts``, such as ``61 ms (1.20 ms)``.

    An overdue operation replaces the recent mean, which would hide it.
    """
    count = sum(each.count for each in parts)
    if wait_seconds := max(each.waiting_seconds for each in parts):
        recent = f"waiting for {wait_seconds:.0f} s"
    elif count:
        recent = _format_mean(sum(each.recent_seconds for each in parts), sum(each.recent_count for each in parts))
    else:
        return "-"
    return f"{recent} ({_format_mean(sum(each.total_seconds for each in parts), count)})"


def _format_mean(seconds: float, count: int) -> str:
    if not count:
        return "-"
    milliseconds = 1000 * seconds / count
    return f"{milliseconds:.{2 if milliseconds < 10 else 0}f} ms"
