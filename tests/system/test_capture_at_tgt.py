"""``pairvol capture`` against a real tgt."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest

from scripts.benchmark.programs import output_of, tgt
from target.cli.main import main


async def test_capture_logs_in_with_chap(
    require_tool: Callable[[str], str], require_root: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys
) -> None:
    tgtadm = "env", f"--chdir={tmp_path}", "TGT_IPC_SOCKET=tgtd", require_tool("tgtadm"), "--mode=account"
    (tmp_path / "disk.img").write_bytes(bytes(1 << 20))
    monkeypatch.setenv("SECRET", "a-secret-of-16-b")
    async with tgt(tmp_path, tmp_path / "disk.img") as url:
        await output_of(*tgtadm, "--op=new", "--user=host", "--password=a-secret-of-16-b")
        await output_of(*tgtadm, "--op=bind", "--user=host", "--tid=1")
        assert await asyncio.to_thread(main, ["capture", url]) == 2
        assert await asyncio.to_thread(main, ["capture", url, "--chap-user=host", "--chap-secret-env=SECRET"]) == 0
    assert 'product "VIRTUAL-DISK"' in capsys.readouterr().out
