import pytest


@pytest.fixture(autouse=True)
def _as_in_an_array(writes_on_loop: None) -> None:
    """Write on the event loop. tests/unit/runtime/test_handoff_check.py covers loops without the handoff."""
