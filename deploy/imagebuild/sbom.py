"""Prints the CycloneDX SBOM of an OCI archive, based on the package metadata in its layers.

System packages are identified by the records that scanners also read, and Python packages by their dist-info
METADATA. Both are read from the archive itself, so packages removed during the build are not listed.
"""

import email
import json
import sys
import tarfile
import uuid
from email.message import Message
from pathlib import Path
from typing import IO, Any
from urllib.parse import quote

PROGRAM = "spegel-gossip"
DEBIAN_RECORDS = "var/lib/dpkg/status.d/"
CONDA_RECORDS = "var/lib/conda/envs/image/conda-meta/"
"""Trivy reads such a directory only under `envs`."""

Component = dict[str, Any]


def sbom_of(path: Path) -> str:
    """Return the SBOM of the archive at `path`."""
    with tarfile.open(path) as archive:
        index = _json(archive, "index.json")
        digest = str(index["manifests"][0]["digest"])
        manifest = _json(archive, _blob(digest))
        config = _json(archive, _blob(manifest["config"]["digest"]))
        components: list[Component] = []
        for layer in manifest["layers"]:
            stream = _open(archive, _blob(layer["digest"]))
            with tarfile.open(fileobj=stream, mode="r|*") as files:
                components += _components(files, str(config["architecture"]))
    return json.dumps(document(digest, components), indent=1) + "\n"


def document(digest: str, components: list[Component]) -> dict[str, Any]:
    """Build the SBOM, with spegel-gossip as its subject and all other packages as its components."""
    listed = sorted(components, key=lambda component: str(component["purl"]))
    subject = next(component for component in listed if component["name"] == PROGRAM)
    return {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        # Derive the serial number from the digest, so that the SBOM is reproducible.
        "serialNumber": f"urn:uuid:{uuid.uuid5(uuid.NAMESPACE_URL, digest)}",
        "version": 1,
        "metadata": {
            "component": {
                "type": "container",
                "bom-ref": digest,
                "name": PROGRAM,
                "version": subject["version"],
                "hashes": [{"alg": "SHA-256", "content": digest.removeprefix("sha256:")}],
            }
        },
        "components": listed,
    }


def _components(files: tarfile.TarFile, architecture: str) -> list[Component]:
    found = []
    for entry in files:
        name = entry.name.removeprefix("./")
        if not entry.isfile() or (content := files.extractfile(entry)) is None:
            continue
        if name.startswith(DEBIAN_RECORDS):
            found.append(_debian(email.message_from_bytes(content.read()), architecture))
        elif name.startswith(CONDA_RECORDS):
            found.append(_conda(json.load(content)))
        elif name.endswith(".dist-info/METADATA"):
            found.append(_python(email.message_from_bytes(content.read())))
    return found


def _debian(fields: Message, architecture: str) -> Component:
    name = fields["Package"]
    version = fields["Version"]
    purl = f"pkg:deb/debian/{quote(name)}@{quote(version)}?arch={architecture}&distro=debian-12"
    return {"type": "library", "bom-ref": purl, "name": name, "version": version, "purl": purl}


def _conda(record: dict[str, str]) -> Component:
    name = record["name"]
    version = record["version"]
    qualifiers = f"build={quote(record['build'])}&channel=conda-forge&subdir={record['subdir']}"
    purl = f"pkg:conda/{quote(name)}@{quote(version)}?{qualifiers}"
    return {"type": "library", "bom-ref": purl, "name": name, "version": version, "purl": purl}


def _python(fields: Message) -> Component:
    name = fields["Name"]
    version = fields["Version"]
    purl = f"pkg:pypi/{quote(name.lower().replace('_', '-'))}@{quote(version)}"
    component: Component = {
        "type": "application" if name == PROGRAM else "library",
        "bom-ref": purl,
        "name": name,
        "version": version,
        "purl": purl,
    }
    # Prefer the SPDX expression (PEP 639). The older field is free text, sometimes a whole licence.
    if expression := fields["License-Expression"]:
        component["licenses"] = [{"expression": expression}]
    elif (text := fields["License"]) and "\n" not in text:
        component["licenses"] = [{"license": {"name": text}}]
    return component


def _blob(digest: str) -> str:
    return "blobs/" + digest.replace(":", "/")


def _open(archive: tarfile.TarFile, name: str) -> IO[bytes]:
    stream = archive.extractfile(name)
    if stream is None:
        raise ValueError(f"{name} is not a file of the archive")
    return stream


def _json(archive: tarfile.TarFile, name: str) -> dict[str, Any]:
    with _open(archive, name) as stream:
        loaded: dict[str, Any] = json.load(stream)
        return loaded


if __name__ == "__main__":
    sys.stdout.write(sbom_of(Path(sys.argv[1])))
