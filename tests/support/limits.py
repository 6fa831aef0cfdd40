"""The tables of hard limits in ``target/docs/sizing.md``. Each value comes from the constant that enforces it."""

from initiator_shim.portal import CONNECTION_LIMITS as SHIM_LIMITS
from storage_model.nexus import MAX_NAME_BYTES
from storage_model.options.secret import MAX_SECRET_BYTES, MIN_SECRET_BYTES
from storage_model.options.sizes import MAX_SIZE_BYTES, format_bytes
from storage_model.pair.agreement import MAX_GROUP_PAIRS
from storage_model.pair.record import MAX_PAIRED_BYTES
from storage_model.process.tcp import HTTP_CONNECTION_LIMITS
from storage_model.process.user_files import MAX_FILE_BYTES
from storage_model.reservations.persistent import MAXIMUM_REGISTRATIONS
from storage_model.snapshot import MAX_RETAINED_SNAPSHOTS, MAX_SNAPSHOTS
from target.api.protocol import MAX_REQUEST_BYTES
from target.backup.commands.vault_policy import MAX_SOURCES
from target.backup.model.policy import MAX_HOLDS
from target.backup.model.protocol import MAX_VOLUME_BYTES
from target.backup.source.job import MAX_TRANSFERS_PER_VAULT
from target.backup.vault.archive import MAX_STORED_VOLUMES
from target.backup.vault.vault import MAX_BACKUPS, MAX_POINTS
from target.ceph.record import MAX_GATEWAYS
from target.cli.commands.witness import MAX_WITNESS_FILE_BYTES
from target.configuration.portals import MAX_PORTAL_GROUPS, MAX_PORTALS
from target.configuration.rules import MAX_ACCESS_RULES, MAX_SCHEDULES, MAX_TOKENS, MAX_VOLUMES
from target.configuration.volumes import MAX_LUN, MAX_NAME_LENGTH
from target.configuration.witness import MAX_ENDPOINTS
from target.emulator.control.http_control import MAX_TEXT_BYTES
from target.emulator.device_profiles.files import MAX_PROFILE_BYTES
from target.events.history import MAX_EVENTS
from target.iscsi.events import Limits
from target.management.setup.site_directory import MAX_TOKENS as MAX_JOIN_TOKENS
from target.replication.resync.resync_queue import MAX_CONCURRENT_RESYNCS
from target.replication.witness.key_file import MAX_DATABASE_BYTES, MAX_KEYS
from target.scsi.unit import limits as block_limits
from target.scsi.unit.task_set import MAX_TASKS

_ISCSI = Limits()


def _size(size_bytes: int) -> str:
    return format_bytes(size_bytes).replace(".0 ", " ")


LIMITS = {
    "volumes": {
        "Volumes of an array": f"{MAX_VOLUMES:,}",
        "Highest LUN": f"{MAX_LUN:,}",
        "Length of a volume's name": f"{MAX_NAME_LENGTH} characters",
        "Size of an unreplicated volume, if its backing store allows that": f"{MAX_SIZE_BYTES / (1 << 60):g} EiB",
        "Size of a replicated volume, and of all replicated volumes of a group together": _size(MAX_PAIRED_BYTES),
        "Replicated volumes in a group": f"{MAX_GROUP_PAIRS:,}",
        "Resyncs that run at once; further ones wait": f"{MAX_CONCURRENT_RESYNCS:,}",
        "Gateways of a Ceph image": f"{MAX_GATEWAYS:,}",
    },
    "hosts": {
        "Hosts, including the access rules in a configuration file": f"{MAX_ACCESS_RULES:,}",
        "Sessions of an array; one client can use at most half of the free ones": f"{_ISCSI.connections:,}",
        "Sessions of a shim": f"{SHIM_LIMITS.sessions:,}",
        "Discovery sessions": f"{_ISCSI.discovery_sessions:,}",
        "Connections that have not logged in yet": f"{_ISCSI.login_connections:,}",
        "Portal groups": f"{MAX_PORTAL_GROUPS:,}",
        "Portals in a portal group": f"{MAX_PORTALS:,}",
        "Length of an iSCSI name": f"{MAX_NAME_BYTES} bytes",
        "Length of a CHAP secret": f"{MIN_SECRET_BYTES} to {MAX_SECRET_BYTES} bytes",
        "Persistent reservation registrations of a volume": f"{MAXIMUM_REGISTRATIONS:,}",
    },
    "commands": {
        "Queue depth of a session": f"{_ISCSI.queue_depth:,}",
        "Commands in flight on a volume; further ones get TASK SET FULL": f"{MAX_TASKS:,}",
        "One read or write": _size(block_limits.MAXIMUM_TRANSFER_BYTES),
        "One WRITE SAME": _size(block_limits.MAXIMUM_WRITE_SAME_BYTES),
        "One UNMAP": f"{_size(block_limits.MAXIMUM_UNMAP_BYTES)} in {block_limits.MAXIMUM_UNMAP_DESCRIPTORS} ranges",
        "One WRITE ATOMIC": _size(block_limits.MAXIMUM_ATOMIC_WRITE_BYTES),
        "One COMPARE AND WRITE": f"{block_limits.MAXIMUM_COMPARE_AND_WRITE_BLOCKS} blocks",
        "Buffered write data of a session": _size(_ISCSI.data_out_bytes),
        "Buffered read data of a session": _size(_ISCSI.data_in_bytes),
        "Buffered data of all sessions; above this, each runs one command at a time": _size(_ISCSI.total_data_bytes),
    },
    "backups": {
        "Manual snapshots of a volume": f"{MAX_SNAPSHOTS:,}",
        "Scheduled snapshots of a volume": f"{MAX_RETAINED_SNAPSHOTS:,}",
        "Snapshot schedules": f"{MAX_SCHEDULES:,}",
        "Volumes or groups that an installation backs up": f"{MAX_SCHEDULES:,}",
        "Transfers from a site to a vault that run at once; further ones wait": f"{MAX_TRANSFERS_PER_VAULT:,}",
        "Size of a volume in a backup": _size(MAX_VOLUME_BYTES),
        "Installations that [share a vault](backup.md#share-a-vault)": f"{MAX_SOURCES:,}",
        "Backups in a vault": f"{MAX_BACKUPS:,}",
        "Recovery points of a backup": f"{MAX_POINTS:,}",
        "Recovery points of a backup that are [held](backup.md#holds) for the same reason": f"{MAX_HOLDS:,}",
        "Volumes in all recovery points of a vault together": f"{MAX_STORED_VOLUMES:,}",
    },
    "management": {
        "API tokens": f"{MAX_TOKENS:,}",
        "Size of an API request": _size(MAX_REQUEST_BYTES),
        "Size of a configuration, client profile, certificate, key or token file": _size(MAX_FILE_BYTES),
        "Size of each file of `pairvol witness set`": _size(MAX_WITNESS_FILE_BYTES),
        "Size of a device profile, and of each dump that it names": _size(MAX_PROFILE_BYTES),
        "Size of the text in a request to `--fault-control`": _size(MAX_TEXT_BYTES),
        "Valid join tokens; a further one invalidates the oldest": f"{MAX_JOIN_TOKENS:,}",
        "Connections to the web UI; a further one closes an old one": f"{HTTP_CONNECTION_LIMITS[0]:,}",
        "Events of each site in the history; the oldest are dropped": f"{MAX_EVENTS:,}",
        "Members of an etcd cluster that serves as the witness": f"{MAX_ENDPOINTS:,}",
        "Contents of the built-in witness": f"{MAX_KEYS:,} keys, {_size(MAX_DATABASE_BYTES)}",
    },
}
"""The rows of each table, by the subject in its marker ``limits-SUBJECT``."""
