"""Chaos test of active/passive pairs: inject faults into real arrays and shims under load, and verify each cycle.

``scripts/verify chaos active-passive`` runs it. Modules:

    command.py            the options
    volumes.py            definitions of the pairs under test
    stage.py              the sites, their volumes, and the hosts with their shims
    faults.py             fault injection and removal
    blocks.py             self-describing blocks and their allowed contents (no I/O)
    writers.py            initiators that write these blocks through the shims
    second_client.py      additional load from qemu-img
    cluster_hosts.py      hosts that race for the quorum volume
    ownership_history.py  linearizability checker for quorum volume ownership (no I/O)
    operator.py           random splits, resyncs and swaps; recovery to PAIR
    checks.py             checks of replicas, logs and file descriptors
    journal.py            event log, counters and violations
    campaign.py           the main loop
    bad_array.py          mutant arrays, which show that the test detects bugs
"""
