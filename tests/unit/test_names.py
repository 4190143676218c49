"""A search for a class finds one definition."""

import ast
from collections import defaultdict
from pathlib import Path

import spegel_gossip


def test_no_two_modules_export_a_class_of_the_same_name():
    modules = defaultdict(list)
    root = Path(spegel_gossip.__file__).parent
    for path in set(root.rglob("*.py")) - set(root.rglob("*_pb2*.py")):  # without the generated stubs
        for statement in ast.parse(path.read_text()).body:
            if isinstance(statement, ast.ClassDef) and not statement.name.startswith("_"):
                modules[statement.name].append(str(path))

    assert len(modules) > 100
    assert {name: paths for name, paths in modules.items() if len(paths) > 1} == {}
