"""Points a checkout at the repository and the image of a release. The release workflow runs this first.

Usage: set_addresses.py REPOSITORY_URL IMAGE TAG, in the root of the checkout.

The sources name an account that nobody has registered, and the account that publishes may be any other.
"""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path

CHART = Path("deploy/chart")
PUBLISHED_FILES = ("deploy/chart/**/*", "spegel_gossip/**/*.py", "plugin/**/*.py")


def set_addresses(*, repository: str, image: str, tag: str) -> None:
    description = CHART / "Chart.yaml"
    (old_repository,) = re.findall(r"^home: (.*)", description.read_text("utf-8"), re.MULTILINE)
    old_image = json.loads((CHART / "sections.json").read_text("utf-8"))["image"]["repository"]
    replacements = {
        f"{old_repository}/blob/main": f"{repository}/blob/{tag}",
        old_repository: repository,
        old_image: image,
    }
    any_address = re.compile("|".join(map(re.escape, replacements)))
    for pattern in PUBLISHED_FILES:
        for path in filter(Path.is_file, Path().glob(pattern)):
            text = any_address.sub(lambda found: replacements[found[0]], path.read_text("utf-8"))
            path.write_text(text, "utf-8")
    # Helm's notes read these.
    annotations = {
        "spegel-gossip/downloads": f"{repository}/releases/download/{tag}",
        "spegel-gossip/unpublished-image": "" if image == old_image else old_image,
    }
    with description.open("a", encoding="utf-8") as file:
        file.write(f"annotations: {json.dumps(annotations)}\n")


if __name__ == "__main__":
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    set_addresses(repository=sys.argv[1], image=sys.argv[2], tag=sys.argv[3])
