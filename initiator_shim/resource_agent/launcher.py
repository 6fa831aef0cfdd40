"""The scripts that Pacemaker runs as the resource agents. [IO]

Pacemaker reads the metadata before each start, and monitors each resource right after it. A start of Python for those
would delay a failover, so the script does both. It leaves a monitor action to Python unless the resource's *proof*
resolves (see ``Tenure.save_proof``).

Only a start imports eagerly, because it leaves the defender behind, which must not depend on a disk later.
"""

import sys

from initiator_shim.resource_agent.ocf import find_metadata
from storage_model.shell import format_command

AGENT_MODULES = {"quorum": "initiator_shim.resource_agent", "challenge": "initiator_shim.resource_agent.challenge"}


def render_launcher(kind: str) -> str:
    """Return the script of the agent ``kind``, which is a key of ``AGENT_MODULES``."""
    return format_command(
        "#!/bin/sh\n"
        '[ "$1" = meta-data ] && exec cat {}\n'
        '[ "$1" = monitor ] && [ -e "${{HA_RSCTMP:-/run}}/pairvol-$OCF_RESOURCE_INSTANCE.proof" ] && exit 0\n'
        'if [ "$1" = start ]; then imports=normal; else imports=all; fi\n'
        'exec {} -I -X lazy_imports=$imports -m {} "$@"\n',
        find_metadata(kind),
        sys.executable,
        AGENT_MODULES[kind],
    )


if __name__ == "__main__":  # for scripts/install
    sys.stdout.write(render_launcher(sys.argv[1]))
