"""A mount whose system calls never return, without a real file system."""

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest


@contextmanager
def hung(mount: Path) -> Iterator[list[str]]:
    """Block the queries below ``mount``, and yield their names. One on the event loop fails the test instead."""
    resumed = threading.Event()
    stuck: list[str] = []
    loop_thread = threading.current_thread()

    def hang(call: Callable[..., Any], file: Any, *arguments: Any, **options: Any) -> Any:
        path = os.readlink(f"/proc/self/fd/{file}") if isinstance(file, int) else os.fsdecode(file)
        if path.startswith(str(mount)):
            assert threading.current_thread() is not loop_thread, f"{call.__name__}({path}) freezes the array"
            stuck.append(call.__name__)
            resumed.wait()
        return call(file, *arguments, **options)

    with pytest.MonkeyPatch.context() as patch:
        for name in ("stat", "lstat", "statvfs", "lseek", "getxattr"):
            patch.setattr(os, name, partial(hang, getattr(os, name)))
        try:
            yield stuck
        finally:
            resumed.set()
