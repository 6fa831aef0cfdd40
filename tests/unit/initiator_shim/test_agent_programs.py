"""The resource agent's calls of system programs."""

import subprocess
from unittest.mock import Mock, patch

import pytest

from initiator_shim.resource_agent import linux
from initiator_shim.resource_agent.ownership import DiskError


def test_failed_program_is_reported_with_its_first_line() -> None:
    with pytest.raises(DiskError, match=r": cause$"):
        linux._run("sh", "-c", "echo cause >&2; echo detail >&2; exit 1")


def test_timeout_does_not_wait_for_a_program_that_cannot_exit() -> None:
    process = Mock(spec=["communicate", "kill"])
    process.communicate.side_effect = subprocess.TimeoutExpired("dmsetup", 15)
    with patch.object(subprocess, "Popen", return_value=process), pytest.raises(DiskError, match="no result within"):
        linux._run("dmsetup", "remove")
    process.kill.assert_called_once()
