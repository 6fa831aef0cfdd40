"""An array's configuration from the text of a file, or from a command line."""

from target.assembly.config_source import ConfigSource
from target.command_line.array_options import parse_array_arguments
from target.configuration.config import ArrayConfig, parse_toml, read_document


def parse_config(text: str, source: str, credentials_directory: str | None = None) -> ArrayConfig:
    """Parse and validate the TOML ``text`` of a configuration file. Raises UserError."""
    config = read_document(parse_toml(text, source), source, credentials_directory)
    config.check()
    return config


def load_configuration(arguments: list[str]) -> tuple[ArrayConfig, str]:
    """Return the configuration and the log level for these options of ``pairvol serve``. Raises UserError."""
    options = parse_array_arguments(arguments)
    return ConfigSource.from_options(options).build(), options.log_level
