"""Definitions shared by the target and the shim: wire formats, pair and reservation state, and process helpers."""

__version__ = "0.1.0"
"""The version of all three packages: ``target``, ``initiator_shim`` and ``storage_model``."""
