"""Pytest fixtures that give each test its own iSCSI target, with fault injection. [IO]

An array runs in a thread of the test process, starts in milliseconds and needs no root. pytest finds the fixtures by
itself. This module exports every name that a test needs.

- ``iscsi_array``: an :class:`IscsiArray` with one 64 MiB volume in memory.
- ``iscsi_array_factory``: a function that starts arrays with other volumes, ports, CHAP or login keys.
- ``array_pair``: an :class:`ArrayPair`, two sites with shims, a quorum disk and an active/passive volume.
- ``array_pair_factory``: a function that starts such sites with a witness or a fence level.
- ``active_active_pair``: an :class:`ActiveActivePair`, two sites with an active/active volume and automatic failover.
- ``linux_host``: a function that boots a :class:`LinuxHost` with open-iscsi and multipath, without root.
- ``linux_cluster``: a function that builds a :class:`LinuxCluster`, two such hosts with Pacemaker on two sites.
- ``module_linux_cluster``: the same for a cluster that the tests of a module share.
- ``witness_url``: the URL of a built-in witness.

Example::

    def test_client_retries_when_busy(iscsi_array):
        busy = iscsi_array.busy(times=2)
        my_client.read(iscsi_array.url, lba=0)
        assert busy.hits == 2

Without the fixtures, use ``with start_array() as array``.
"""

from pairvol._imports import prepare_imports

prepare_imports()

from pairvol._exports import *  # noqa: E402, F403
from pairvol._exports import __all__ as __all__  # noqa: E402
