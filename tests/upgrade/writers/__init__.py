"""The programs that let the code of an earlier release write its sample in ``tests/upgrade/versions``."""
