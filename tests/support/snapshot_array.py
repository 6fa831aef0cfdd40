"""An array in the test's process whose volumes have snapshots."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from storage_model.pair.dirty_bitmap import REGION_BYTES
from target.array.array import Array
from target.configuration.config import ArrayConfig
from tests.support.array_reload import started_array
from tests.support.configuration import parse_config

SIZE_BYTES = 16 * REGION_BYTES
OLD = b"old!" * 1024
NEW = b"new!" * 1024
FILE = f'[[volumes]]\nname = "v"\nlun = 0\nldev = 1\nfile = "v.img"\nsize = "{SIZE_BYTES}"\n'
MEMORY = FILE.replace('file = "v.img"', "memory = true")
OTHER = f'[[volumes]]\nname = "other"\nlun = 1\nldev = 2\nfile = "other.img"\nsize = "{SIZE_BYTES}"\n'


def make_config(directory: Path, sections: str = FILE, *, state: str | None = "state") -> ArrayConfig:
    """Return a configuration with volume files in ``directory``, and the state directory ``state`` below it."""
    state_dir = "" if state is None else f'state_dir = "{directory / state}"\n'
    text = f'[array]\nserial = "30095"\nportals = ["127.0.0.1:0"]\n{state_dir}'
    text += sections.replace('file = "', f'file = "{directory}/')
    return parse_config(text, str(directory / "array.toml"))


@asynccontextmanager
async def running(directory: Path, sections: str = FILE, *, state: str | None = "state") -> AsyncIterator[Array]:
    async with started_array(make_config(directory, sections, state=state)) as array:
        yield array


async def snapshot_and_overwrite(array: Array) -> int:
    """Take the snapshot s of volume v while it starts with ``OLD``, then write ``NEW``. Return its number."""
    await array.units[0].volume.write(0, OLD)
    number = await array.snapshots.create(["v"], "v", "s")
    await array.units[0].volume.write(0, NEW)
    return number


async def read_snapshot(array: Array, number: int, volume: str = "v", length_bytes: int = len(OLD)) -> bytes:
    return bytes(await array.snapshots.get_snapshots(volume).read(number, 0, length_bytes))


def list_states(array: Array) -> list[str]:
    """Return the state of each snapshot record, followed by its problem if it has one."""
    return [f"{each.state.value} {each.problem}".strip() for each in array.snapshots.table.list_records()]
