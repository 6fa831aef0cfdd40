"""The campaigns of ``scripts/verify``: long searches for bugs, of which the levels run only samples."""
