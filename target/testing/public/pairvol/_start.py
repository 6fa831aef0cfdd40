"""The start of an array from the arguments of a test, which become options of ``pairvol serve``. [IO]"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from inspect import getfullargspec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Never

from initiator_shim.device import make_credentials
from initiator_shim.initiator.chap import ChapCredentials
from storage_model.errors import UserError
from storage_model.options.address import format_address
from target.assembly.config_source import ConfigSource
from target.command_framework.array_options import parse_array_arguments
from target.configuration.options import describe_setting, list_volume_settings
from target.configuration.portals import MAX_PORTAL_GROUPS
from target.testing.array import IscsiArray, explain_unknown_argument
from target.testing.crash_states import CrashState

DEFAULT_VOLUMES = ("64MiB",)


def start_array(
    volumes: str | Sequence[str] | CrashState = DEFAULT_VOLUMES,
    access: str | Sequence[str] = (),
    *,
    ports: int = 1,
    address: str = "127.0.0.1",
    chap: Sequence[str] | None = None,
    login: Mapping[str, object] | None = None,
    iqn: str | None = None,
    state_dir: str | Path | None = None,
    record: bool = True,
    **unknown: Never,
) -> IscsiArray:
    """Start an array on free TCP ports. The caller must close it. Raises UserError.

    - ``volumes``: one ``--volume`` value such as ``"1GiB,block=4096"``, or a list of them. LUNs are numbered from 0,
      unless a value has ``lun=N``. A :class:`CrashState` stands for volumes in memory that have its data.
    - ``access``: one ``--access`` value such as ``"read-only"``, or a list of them.
    - ``ports``, ``address``: the number of target ports, and the IP address at which they listen.
    - ``chap``: ``(user, secret)``, or ``(user, secret, target user, target secret)`` for mutual CHAP.
    - ``login``: the target's values for login keys, such as ``{"MaxBurstLength": 4096}``.
    - ``iqn``: the name of the target, which by default is unique.
    - ``state_dir``: a directory for the volumes and metadata, which commands such as ``pairvol volume add`` need.
    - ``record``: False disables the history, the checks and ``power_cut``, and saves up to half of the CPU time.
    """
    if unknown:
        raise _explain_unknown(min(unknown))
    if not isinstance(ports, int) or not 1 <= ports <= MAX_PORTAL_GROUPS:
        raise UserError(f"ports={ports!r} must be a number from 1 to {MAX_PORTAL_GROUPS}")
    credentials = None if chap is None else make_credentials(chap)

    arguments = [f"--portal={format_address((address, 0))},{number}" for number in range(1, ports + 1)]
    values = volumes.list_volume_options() if isinstance(volumes, CrashState) else _as_list(volumes)
    arguments += [f"--volume={value}" for value in values]
    arguments += [f"--login={key}={_format_login_value(value)}" for key, value in (login or {}).items()]
    arguments.append("--allow-faults")
    if iqn:
        arguments.append(f"--iqn={iqn}")
    if state_dir:
        arguments.append(f"--state-dir={state_dir}")

    with ExitStack() as files:
        # CHAP is a setting of an access rule, so it needs a rule even if every initiator is admitted.
        chap_settings = files.enter_context(_writing_secrets(credentials))
        rules = _as_list(access) or (["initiator=*"] if credentials else [])
        arguments += [f"--access={rule}{chap_settings}" for rule in rules]

        source = ConfigSource.from_options(parse_array_arguments(arguments))
        if isinstance(volumes, CrashState):
            apply_options = source.override
            source = replace(source, override=lambda config: volumes.add_data(apply_options(config)))
        array = IscsiArray(source, record=record, chap=chap)
        array.call_on_close(files.pop_all().close)  # the reload of add_volume reads the secrets again
        return array


def _explain_unknown(argument: str) -> UserError:
    setting = argument.replace("_", "-")
    settings = list_volume_settings()
    for name in setting, setting.partition("-")[0]:  # block_size is the setting block
        if key := settings.get(name):
            return UserError(f"{argument} is a volume setting", fix=f'give volumes="64M,{describe_setting(name, key)}"')
    known = getfullargspec(start_array)
    return explain_unknown_argument(argument, known.args + known.kwonlyargs)


def _as_list(values: str | Sequence[str]) -> list[str]:
    return list(values) if isinstance(values, list | tuple) else [str(values)]


def _format_login_value(value: object) -> str:
    return ("Yes" if value else "No") if isinstance(value, bool) else str(value)


@contextmanager
def _writing_secrets(chap: ChapCredentials | None) -> Iterator[str]:
    """Store the secrets in temporary files, and yield the settings that add them to an access rule."""
    if chap is None:
        yield ""
        return

    with TemporaryDirectory() as directory:
        settings = ""
        for kind, user, secret in (("chap", chap.user, chap.secret), ("mutual", chap.target_user, chap.target_secret)):
            if secret is not None:
                file = Path(directory, kind)
                file.touch(0o600)
                file.write_bytes(secret.value)
                settings += f",{kind}-user={user},{kind}-secret-file={file}"
        yield settings
