"""An array's configuration from the text of a file, or from a command line."""

from pathlib import Path

from target.assembly.config_source import ConfigSource
from target.cli.check import check_start
from target.command_framework.array_options import parse_array_arguments
from target.configuration.config import ArrayConfig, parse_config_text, read_document
from target.migrations.state.conversion import WrittenConfiguration
from target.state.stored_format import plan_conversion


def parse_config(text: str, source: str, credentials_directory: str | None = None) -> ArrayConfig:
    """Parse and validate the TOML ``text`` of a configuration file. Raises UserError."""
    config = read_document(parse_config_text(text, source), source, credentials_directory)
    config.check()
    return config


def load_configuration(arguments: list[str]) -> tuple[ArrayConfig, str]:
    """Return the configuration and the log level for these options of ``pairvol serve``. Raises UserError."""
    options = parse_array_arguments(arguments)
    return ConfigSource.from_options(options).build(), options.log_level


async def check_configuration(config: ArrayConfig) -> None:
    """Run the checks of ``pairvol config check``. Raises UserError."""
    if config.state_dir is None:
        await check_start(config, None)
    else:
        with plan_conversion(Path(config.state_dir), lambda: WrittenConfiguration(config.iqn, "", (), True)) as state:
            await check_start(config, state)
