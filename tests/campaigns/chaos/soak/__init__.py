"""Soak test: an installation as users build it, under hours of host I/O, faults and management commands.

``scripts/verify chaos soak`` runs it. Modules:

    command.py             the options
    campaign.py            the main loop, and the checks after each round
    installation.py        the sites, the witness, the vault and the Linux hosts
    faults.py              fault injection and repair
    procedures.py          the operator's commands
    hosts.py               the logs of the hosts' writers, and their race for the quorum disk
    ownership_history.py   the linearizability checker for the owner of that disk
    ownership_recorder.py  its input, and the log of its violations
    records.py             the data that hosts write, and the checks of a replica and of a recovery point
    resources.py           memory, threads, descriptors and files, and the check that they do not grow
    writer.py              the writer, which runs in a guest
    quorum_client.py       the SG_IO client of the quorum disk, which runs in a guest
"""
