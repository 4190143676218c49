"""Prints deploy/chart/sections.json: the defaults of each section of the chart's values, by its path."""

import json
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import yaml

CHART = Path(__file__).resolve().parents[2] / "deploy" / "chart"


def sections(schema: Mapping[str, Any], values: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    # Null removes a free-form mapping such as `resources`. But the mirror needs its securityContext.
    for name, child in schema.get("properties", {}).items():
        if "properties" in child or name == "securityContext":
            yield f'  "{prefix}{name}": {json.dumps(values[name])}'
            yield from sections(child, values[name], f"{prefix}{name}.")


if __name__ == "__main__":
    found = sections(
        json.loads((CHART / "values.schema.json").read_bytes()),
        yaml.safe_load((CHART / "values.yaml").read_bytes()),
    )
    sys.stdout.write("{\n" + ",\n".join(found) + "\n}\n")
