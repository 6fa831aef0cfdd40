"""Definitions shared by the target and the shim: wire formats, pair and reservation state, and process helpers."""
