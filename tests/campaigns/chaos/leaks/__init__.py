"""The leak check: the races of the quorum chaos test for an hour, with management commands and schedules."""
