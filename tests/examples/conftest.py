"""The fixtures of the cookbook. In your own project, write ``pytest_plugins = ["target.testing"]`` instead."""

from target.testing import iscsi_array, iscsi_array_factory, stretched_pair

__all__ = ["iscsi_array", "iscsi_array_factory", "stretched_pair"]
