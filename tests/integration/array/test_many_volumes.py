"""An array process with many volumes starts under a shell's resource limits and stops promptly."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from target.testing.harness.processes import ROOT
from tests.support.array_process import ArrayProcess

pytestmark = pytest.mark.sample("none")

VOLUMES = 300


def _configuration(directory: Path) -> Path:
    lines = ["[array]", 'portals = ["127.0.0.1:0"]', f'state_dir = "{directory / "state"}"']
    for number in range(VOLUMES):
        lines += ["[[volumes]]", f'name = "v{number}"', f'file = "v{number}.img"', 'size = "1MiB"']
    path = directory / "many.toml"
    path.write_text("\n".join(lines))
    return path


async def test_array_serves_more_volumes_than_the_soft_open_file_limit(tmp_path: Path) -> None:
    """The array raises the soft limit to the hard limit."""
    limited = ["sh", "-c", f'ulimit -Sn {VOLUMES // 3} && exec "$@"', "sh"]
    array = await ArrayProcess(tmp_path, "--config", str(_configuration(tmp_path)), wrapper=limited).start()
    try:
        assert len(array.urls) == VOLUMES
        await array.assert_serving()
        await array.end_by(signal.SIGTERM)
    finally:
        await array.kill()
    assert all((tmp_path / "state" / f"v{number}.img").stat().st_size == 1 << 20 for number in range(VOLUMES))


@pytest.mark.parametrize(
    ("command", "service"),
    [("target.cli.array", "target.array.array"), ("target.cli.commands.shim", "initiator_shim.service")],
)
def test_aiomqtt_is_not_imported_without_a_broker(command: str, service: str) -> None:
    """The import would account for a sixth of the array's startup time, and an eighth of the shim's."""
    program = f"import sys, {command}; sys.exit('aiomqtt' in sys.modules or {service!r} not in sys.modules)"
    assert subprocess.run([sys.executable, "-c", program], cwd=ROOT, check=False, timeout=60).returncode == 0
