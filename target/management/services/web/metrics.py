"""Prometheus metrics for an array. [IO]"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import copy
from itertools import accumulate
from typing import Any

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.metrics_core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    InfoMetricFamily,
    Metric,
    SummaryMetricFamily,
)
from prometheus_client.registry import Collector
from prometheus_client.samples import Sample

from storage_model.pair.states import PairState
from storage_model.quoting import escape_controls
from target.api.array_report import IoReport
from target.api.health_report import ClusterHealth, Health, Kind, ScheduleSummary
from target.api.site_facts import SnapshotFacts
from target.runtime.io_counters import LATENCY_BUCKETS_SECONDS
from target.scsi.unit.logical_unit import LogicalUnit

_SAMPLES_PER_CALL = 500
_PART_BYTES = 256 << 10
_IO_COUNTERS = (
    ("pairvol_reads", "reads", "Read commands from hosts."),
    ("pairvol_read_bytes", "read_bytes", "Bytes that hosts have read."),
    ("pairvol_writes", "writes", "Write commands from hosts."),
    ("pairvol_written_bytes", "written_bytes", "Bytes that hosts have written."),
)
type _Json = Mapping[str, Any]
_DIRECTIONS = {"reads": "read", "writes": "write", "flushes": "flush"}
"""The value of the ``direction`` label for each key of an ``IoReport``."""
_BUCKETS = *map(str, LATENCY_BUCKETS_SECONDS), "+Inf"
_PAIR_GAUGES: tuple[tuple[str, str, Callable[[Mapping[str, Any]], float | None]], ...] = (
    ("primary", "1 if this array has the primary replica.", lambda pair: pair["role"] == "P-VOL"),
    (
        "differing_bytes",
        "Out-of-sync bytes that a resync has to copy; absent if unknown.",
        lambda pair: pair["differing_bytes"],
    ),
    (
        "copied_ratio",
        "Fraction of the volume that is in sync; absent if unknown.",
        lambda pair: pair["copy_percent"] and pair["copy_percent"] / 100,
    ),
    ("epoch", "Epoch of the pair's latest committed state.", lambda pair: pair["epoch"]),
    ("witness", "1 if the witness is the pair's arbiter.", lambda pair: pair["arbiter"] == "witness"),
    ("active_active", "1 if the pair is active/active.", lambda pair: pair["active_active"]),
    (
        "auto_failover",
        "1 if the pair has automatic failover, in either mode.",
        lambda pair: pair["protected"] or bool(pair["unprotected_reason"]),
    ),
    ("protected", "1 if the pair would survive the loss of either array now.", lambda pair: pair["protected"]),
    (
        "standalone",
        "1 if this replica runs without its peer.",
        lambda pair: pair["peer_superseded"] or pair["peer_stale"],
    ),
)
_SNAPSHOT_GAUGES: tuple[tuple[str, str, Callable[[SnapshotFacts], float]], ...] = (
    ("used_bytes", "Space of a snapshot or resync image, with the writes to its export.", lambda each: each.used_bytes),
    ("created_time_seconds", "Unix time at which the snapshot was taken.", lambda each: each.created_at),
    ("valid", "0 if the snapshot's data is lost.", lambda each: not each.problem),
    ("exported", "1 if the snapshot is exported to a host.", lambda each: bool(each.exported_to)),
)
_SCHEDULE_GAUGES: tuple[tuple[str, str, Callable[[ScheduleSummary], float | None]], ...] = (
    ("age_seconds", "Age of the newest recovery point or scheduled snapshot.", lambda each: each.age_seconds),
    ("interval_seconds", "Interval of the schedule.", lambda each: each.status.every_seconds),
    ("done_bytes", "Progress of the running transfer.", lambda each: each.status.done_bytes),
    ("transfer_bytes", "Size of the running transfer.", lambda each: each.status.total_bytes),
)
_PROBLEM_KINDS = (
    "in_doubt",
    "superseded",
    "stale",
    "split_brain",
    "rolled_back",
    "disk_failed",
    "unreadable",
    "mismatches",
)
"""The values of the ``kind`` label of ``pairvol_pair_trouble``; each is a key of ``pairvol --json``."""


def render_metrics(status: Mapping[str, Any], units: Mapping[int, LogicalUnit]) -> Iterator[bytes]:
    """Yield the body of ``/metrics`` in the Prometheus text format, in parts of about ``_PART_BYTES``.

    If ``status`` has the report of the peer as ``other``, the metrics include the latencies of its disks.
    """
    text = b""
    for family in _Collector(status, units).collect():
        header = _render(family, [])
        text += header
        for start in range(0, len(family.samples), _SAMPLES_PER_CALL):
            text += _render(family, family.samples[start : start + _SAMPLES_PER_CALL]).removeprefix(header)
            if len(text) >= _PART_BYTES:
                yield text
                text = b""
    yield text


def _render(family: Metric, samples: list[Sample]) -> bytes:
    """Return the HELP and TYPE lines of ``family``, and ``samples``."""
    part = copy(family)
    part.samples = [each if all(map(str.isprintable, each.labels.values())) else _escape(each) for each in samples]
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_OneFamily(part))
    return generate_latest(registry)


def _escape(sample: Sample) -> Sample:
    """Escape the labels of ``sample``, because the format is UTF-8, and a path need not be."""
    return sample._replace(labels={name: escape_controls(value) for name, value in sample.labels.items()})


class _OneFamily(Collector):
    def __init__(self, family: Metric) -> None:
        self._family = family

    def collect(self) -> Iterator[Metric]:
        yield self._family


def _collect_health(health: Health) -> Iterator[Metric]:
    """Yield the metrics that come from ``pairvol health``. The first of its sites is this one."""
    yield GaugeMetricFamily(
        "pairvol_health_level",
        "0 healthy, 1 at risk, 2 no service: the exit status of pairvol health.",
        health.level.number,
    )

    findings = GaugeMetricFamily(
        "pairvol_health_findings", "Findings of pairvol health, for both sites, by kind.", labels=["kind"]
    )
    counts = Counter(finding.kind for finding in health.findings)
    for kind in Kind:
        findings.add_metric([kind.value], counts[kind])

    free = GaugeMetricFamily(
        "pairvol_free_bytes", "Free space of a file system with volume files or the state directory.", labels=["path"]
    )
    expiry = GaugeMetricFamily(
        "pairvol_certificate_expiry_time_seconds", "Unix time at which a certificate expires.", labels=["certificate"]
    )
    for file_system in health.sites[0].file_systems:
        free.add_metric([file_system.path], file_system.free_bytes)
    for certificate in health.sites[0].certificates:
        expiry.add_metric([certificate.name], certificate.expires_at)

    yield from (findings, free, expiry, *_collect_snapshots(health.sites[0].snapshots))
    yield from _collect_schedules(health.schedules)
    yield from _collect_clusters(health.clusters)


def _collect_clusters(clusters: Sequence[ClusterHealth]) -> Iterator[Metric]:
    labels = ["group", "node"]
    owner = GaugeMetricFamily("pairvol_node_owner", "1 if the cluster node owns the quorum disk.", labels=labels)
    ready = GaugeMetricFamily(
        "pairvol_node_can_take_over",
        "1 if the storage is ready for the node to take over or, as the owner, to continue; absent if unknown.",
        labels=labels,
    )

    for cluster in clusters:
        for node in cluster.nodes:
            owner.add_metric([cluster.group, node.name], node.is_owner)
            if node.can_take_over is not None:
                ready.add_metric([cluster.group, node.name], node.can_take_over)
    yield from (owner, ready)


def _collect_schedules(schedules: Sequence[ScheduleSummary]) -> Iterator[Metric]:
    for name, text, value in _SCHEDULE_GAUGES:
        family = GaugeMetricFamily(f"pairvol_schedule_{name}", text, labels=["scope", "kind"])
        for schedule in schedules:
            if (sample := value(schedule)) is not None:
                family.add_metric([schedule.status.name, schedule.status.kind.value], sample)
        yield family


def _label_kind(snapshot: SnapshotFacts) -> str:
    return "resync" if snapshot.is_resync_image else "user"


def _collect_snapshots(snapshots: Sequence[SnapshotFacts]) -> Iterator[Metric]:
    # Snapshots have the same labels only if a volume has left a group, or was renamed. The newest is reported.
    by_labels = {(each.scope, each.name, _label_kind(each)): each for each in snapshots}
    for name, text, value in _SNAPSHOT_GAUGES:
        family = GaugeMetricFamily(f"pairvol_snapshot_{name}", text, labels=["scope", "snapshot", "kind"])
        for labels, snapshot in by_labels.items():
            family.add_metric(labels, value(snapshot))
        yield family


def _collect_hosts(units: Sequence[_Json]) -> Iterator[Metric]:
    labels = ["lun", "volume", "host", "direction"]
    commands = CounterMetricFamily("pairvol_host_commands", "Commands from one host.", labels=labels)
    moved = CounterMetricFamily("pairvol_host_bytes", "Bytes that one host has read or written.", labels=labels)
    for unit in units:
        for host in unit["hosts"]:
            for key, direction in _DIRECTIONS.items():
                values = [str(unit["lun"]), unit["volume"], host["host"], direction]
                operations = host["io"].get(key, {})
                commands.add_metric(values, operations.get("count", 0))
                if key != "flushes":
                    moved.add_metric(values, operations.get("total_bytes", 0))
    yield from (commands, moved)


def _collect_disks(name: str, site: str, units: Sequence[_Json], get_disk: Callable[[_Json], _Json]) -> Metric:
    """Return the latencies of the backing stores at ``site``. ``get_disk`` returns the ``IoReport`` for a unit."""
    text = f"Latency of the backing store at {site}, without reads from the page cache."
    family = SummaryMetricFamily(name, text, labels=["lun", "volume", "direction"])
    for unit in units:
        for key, operations in get_disk(unit).items():
            values = [str(unit["lun"]), unit["volume"], _DIRECTIONS[key]]
            family.add_metric(values, operations.get("count", 0), operations.get("total_seconds", 0))
    return family


class _Collector:
    def __init__(self, status: Mapping[str, Any], units: Mapping[int, LogicalUnit]) -> None:
        self._units = units
        self._status = status

    def collect(self) -> Iterator[Metric]:
        """Yield all metrics of the array. Those of the link, the pairs and the witness exist only with a peer."""
        array = self._status["array"]
        link = self._status["link"]
        health = Health.from_json(self._status["health"])

        yield InfoMetricFamily(
            "pairvol_array",
            "Identity and version of the array.",
            {"name": array["name"], "site": health.sites[0].name, "version": array["version"]},
        )
        yield GaugeMetricFamily("pairvol_start_time_seconds", "Unix time at which the array started.", array["since"])
        yield from _collect_health(health)
        yield from self._collect_volumes(array["units"])
        yield from self._collect_commands(array["units"])
        yield from _collect_hosts(array["units"])
        yield _collect_disks("pairvol_disk_duration_seconds", "this site", array["units"], lambda unit: unit["disk"])

        sessions = GaugeMetricFamily("pairvol_sessions", "Logged-in iSCSI sessions.", labels=["portal_group"])
        groups = [str(session["portal_group"]) for session in array["sessions"]]
        for group in sorted(set(groups)) or ["1"]:
            sessions.add_metric([group], groups.count(group))
        yield sessions

        if link is not None:
            up = GaugeMetricFamily("pairvol_link_up", "1 if the replication link is up.", labels=["peer"])
            up.add_metric([health.sites[-1].name], link["up"])
            yield up
            yield from self._collect_peer_latencies()
            yield from self._collect_pairs(self._status["pairs"])

            witness = health.sites[0].witness
            yield GaugeMetricFamily(
                "pairvol_witness_needed",
                "1 if there is an active/active pair, or a witness and a pair with automatic failover.",
                witness is not None and witness.is_needed,
            )
            yield from self._collect_witness(self._status["witness"])

    def _collect_peer_latencies(self) -> Iterator[Metric]:
        array = self._status["array"]
        probes = array["link_round_trips"]
        yield SummaryMetricFamily(
            "pairvol_link_round_trip_seconds",
            "Round trip of the replication link, with its queue and without any disk.",
            probes.get("count", 0),
            probes.get("total_seconds", 0),
        )

        at_peer = {}
        with suppress(LookupError, TypeError, ValueError):  # the report is missing or malformed
            used = (unit for unit in self._status["other"]["array"]["units"] if unit["pair"] and unit["disk"])
            at_peer = {unit["pair"]: IoReport.from_json(unit["disk"]).as_json() for unit in used}
        name = "pairvol_peer_disk_duration_seconds"
        yield _collect_disks(name, "the other site", array["units"], lambda unit: at_peer.get(unit["pair"], {}))

    def _collect_witness(self, witness: Mapping[str, Any]) -> Iterator[Metric]:
        yield GaugeMetricFamily("pairvol_witness_usable", "1 if this array can use the witness.", witness["usable"])
        up = GaugeMetricFamily(
            "pairvol_witness_endpoint_up", "1 if the latest request to the etcd member succeeded.", labels=["endpoint"]
        )
        for url, is_up in witness["endpoints"].items():
            up.add_metric([url], is_up)
        yield up

    def _collect_volumes(self, units: list[dict[str, Any]]) -> Iterator[Metric]:
        """Yield the size, the state and the I/O counters of each logical unit."""
        labels = ["lun", "volume"]
        size = GaugeMetricFamily("pairvol_volume_size_bytes", "Size of the volume.", labels=labels)
        used = GaugeMetricFamily(
            "pairvol_volume_used_bytes", "Space that the volume occupies; absent if unknown.", labels=labels
        )
        reserved = GaugeMetricFamily("pairvol_volume_reserved", "1 if a host holds a reservation.", labels=labels)
        offline = GaugeMetricFamily("pairvol_volume_offline", "1 if the volume is offline.", labels=labels)
        io_stats = [(key, CounterMetricFamily(name, text, labels=labels)) for name, key, text in _IO_COUNTERS]

        for unit in units:
            values = [str(unit["lun"]), unit["volume"]]
            size.add_metric(values, unit["size_bytes"])
            if unit["used_bytes"] is not None:
                used.add_metric(values, unit["used_bytes"])
            reserved.add_metric(values, bool(unit["holder"]))
            offline.add_metric(values, self._units[unit["lun"]].offline is not None)
            for key, family in io_stats:
                family.add_metric(values, unit[key])
        yield from (size, used, reserved, offline, *(family for _, family in io_stats))

    def _collect_commands(self, units: list[dict[str, Any]]) -> Iterator[Metric]:
        """Yield the latency histograms of each logical unit, and the RESERVE outcomes of each pair."""
        durations = HistogramMetricFamily(
            "pairvol_command_duration_seconds",
            "Command latency, from receipt of all its data until its response is ready.",
            labels=["lun", "volume", "direction"],
        )
        claims = CounterMetricFamily(
            "pairvol_pair_claims", "RESERVE commands arbitrated by shims, by outcome.", labels=["pair", "outcome"]
        )

        for unit in units:
            io_stats = self._units[unit["lun"]].io_stats
            total = io_stats.sum_hosts()
            flushes = {"flush": total.flushes} if total.flushes.count else {}
            for direction, flow in {"read": total.reads, "write": total.writes, **flushes}.items():
                buckets = list(zip(_BUCKETS, accumulate(flow.buckets), strict=True))
                durations.add_metric([str(unit["lun"]), unit["volume"], direction], buckets, flow.total_seconds)
            if unit["pair"]:
                claims.add_metric([unit["pair"], "won"], io_stats.claims_won)
                claims.add_metric([unit["pair"], "withdrawn"], io_stats.claims_withdrawn)
        yield from (durations, claims)

    def _collect_pairs(self, pairs: list[dict[str, Any]]) -> Iterator[Metric]:
        state = GaugeMetricFamily("pairvol_pair_state", "1 for the pair's current state.", labels=["pair", "state"])
        trouble = GaugeMetricFamily(
            "pairvol_pair_trouble", "1 if this replica has the problem named by kind.", labels=["pair", "kind"]
        )
        for pair in pairs:
            for each in PairState:
                state.add_metric([pair["pair"], each.label], pair["state"] == each.name)
            for kind in _PROBLEM_KINDS:
                trouble.add_metric([pair["pair"], kind], bool(pair[kind]))
        yield from (state, trouble)

        for name, text, value in _PAIR_GAUGES:
            family = GaugeMetricFamily(f"pairvol_pair_{name}", text, labels=["pair"])
            for pair in pairs:
                if (sample := value(pair)) is not None:
                    family.add_metric([pair["pair"]], sample)
            yield family
