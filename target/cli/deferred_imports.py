"""The modules that an array imports only when it needs them, because imports are most of its start time. [IO]

A *scratch array* has neither a configuration file nor a state directory, and is typically started for one test. It
never has a peer or pairs, and imports the management commands when the first one arrives, and CRC32C at the
first digest.

Every other array imports all of these modules before it serves hosts. A later import would block the event loop, and
after an in-place upgrade it would mix the code of two versions.
"""

from importlib import import_module

from storage_model import checksum

DEFERRED_MODULES = (
    "target.ceph.gateway_unit",
    "target.ceph.rbd_snapshots",
    "target.management.join_service",
    "target.management.table",
    "target.array.pair_factory",
    "target.array.snapshots.pairs",
    "target.array.snapshots.snapshot_point",
    "target.array.peer",
)


def import_deferred_modules() -> None:
    checksum.load()
    for name in DEFERRED_MODULES:
        import_module(name)
