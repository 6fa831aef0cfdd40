"""A check that no layout of ``storage_model.standards`` lacks a test with bytes from an independent source."""

import importlib
import pkgutil
import re
from pathlib import Path
from struct import Struct

import construct
import pytest

from storage_model import standards

# test_iscsi_golden.py has its own check, that each opcode has a PDU with all fields.
MODULES = [module.name for module in pkgutil.iter_modules(standards.__path__) if not module.name.startswith("iscsi_")]


@pytest.mark.parametrize("name", MODULES)
def test_each_layout_is_named_in_the_layout_tests_of_its_module(name: str) -> None:
    module = importlib.import_module(f"{standards.__name__}.{name}")
    assigned = re.findall(r"^(\w+)[:\s].*=", Path(str(module.__file__)).read_text(), re.MULTILINE)
    layouts = {each for each in assigned if isinstance(getattr(module, each, None), construct.Construct | Struct)}

    tests = Path(__file__).with_name(f"test_{name}_layouts.py")
    words = re.findall(r"\w+", tests.read_text()) if tests.exists() else []
    missing = sorted(layouts.difference(words))
    assert not missing, f"add a test to {tests.name} that has literal bytes, and names the layout in code or docstring"
