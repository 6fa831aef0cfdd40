"""The exception for array behaviour that no client input may cause."""


class Finding(Exception):
    """A defect, described in one sentence. It fails the campaign, which normally continues to collect more findings."""
