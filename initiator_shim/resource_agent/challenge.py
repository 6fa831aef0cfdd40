"""The Pacemaker resource agent ``ocf:pairvol:challenge``, which wins the quorum disk ahead of the service. [IO]

While the heartbeat is cut, the standby keeps trying to start the service. Pacemaker counts a resource whose start is
pending or has failed as active. If the heartbeat returns at such a moment, it finds that resource on two nodes, and
restarts everything that depends on it. This resource takes those failed starts, and no running resource depends on it.

Safety does not depend on it. ``ocf:pairvol:quorum`` still reserves the disk itself, and fences the other nodes.
"""

import os
import sys

from initiator_shim.resource_agent import ownership
from initiator_shim.resource_agent.ocf import Agent, ExitStatus, is_defended


class Challenge(Agent):
    """The record that this node has won the quorum disk once."""

    def start(self) -> ExitStatus:
        """Win the quorum disk, unless this node is already defending it."""
        if status := self.validate():
            return status
        if not (self._state.exists() or is_defended(self._disk_lock)):
            ownership.win(self._quorum, [])
        self._state.touch()
        return ExitStatus.SUCCESS

    def monitor(self) -> ExitStatus:
        return ExitStatus.SUCCESS if self._state.exists() else ExitStatus.NOT_RUNNING

    def stop(self) -> ExitStatus:
        """Release the quorum disk, unless this node is defending it."""
        if self._state.exists() and not is_defended(self._disk_lock):
            self._release()
        self._state.unlink(missing_ok=True)
        return ExitStatus.SUCCESS


if __name__ == "__main__":
    sys.exit(Challenge("challenge", os.environ).run(" ".join(sys.argv[1:])))
