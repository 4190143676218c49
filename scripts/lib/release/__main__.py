"""Prepares or checks a release. scripts/lib/targets/release.sh has the help."""

import argparse
import shutil
import sys
from collections.abc import Mapping
from pathlib import Path

from release import ReleaseError
from release.addresses import GITHUB, Release, parse_registry, parse_repository
from release.changelog import CHANGELOG, is_unreleased, release_text
from release.files import CHART, changed_files, read_field
from release.passages import without_notes

COMMAND = "scripts/make release"
WORKFLOW = Path(".github/workflows/release.yml")


def read_release(url: str, registry: str | None) -> Release:
    repository = parse_repository(url)
    if registry is None:
        if repository.server != GITHUB:
            raise ReleaseError(
                f"the release workflow runs on {GITHUB}, and not on {repository.server}. Push the repository "
                "there, and give that URL. For a trial with servers of your own, add --registry HOST."
            )
        registry = read_field(WORKFLOW, r"^ +REGISTRY: (\S+)")
    return Release(repository, parse_registry(registry), read_version())


def read_version() -> str:
    version = read_field(Path("spegel_gossip/version.py"), r'^__version__ = "(.*)"')
    copies = {
        read_field(CHART, r"^version: (.*)"),
        read_field(CHART, r"^appVersion: (.*)"),
        read_field(Path("deploy/manifests/spegel-gossip.yaml"), r'app\.kubernetes\.io/version: "?([^"\n]*)'),
    }
    if copies != {version}:
        raise ReleaseError(
            f"the version is {version}, but the chart or the manifests have another. Set version and "
            f"appVersion in {CHART}, and run `scripts/make manifests`."
        )
    return version


def write_files(texts: Mapping[Path, str]) -> None:
    """Replace the files only once all new texts are on the disk."""
    drafts = {path: path.with_name(f".{path.name}.new") for path in texts}
    try:
        for path, draft in drafts.items():
            draft.write_text(texts[path])
            shutil.copymode(path, draft)
        for path, draft in drafts.items():
            draft.replace(path)
    finally:
        for draft in filter(Path.is_file, drafts.values()):
            draft.unlink()


def prepare(release: Release) -> str:
    """Return what the publisher does next."""
    changed = changed_files(release)
    write_files(changed)
    return (
        f"Changed {len(changed)} files for release {release.version} at {release.repository.url}.\n"
        "Commit all changes, and then publish the release:\n\n"
        f"  git tag {release.tag} && git push origin HEAD {release.tag}\n"
    )


def check(release: Release) -> str:
    """Return the release's text, if the checkout is prepared."""
    remedy = f"Run `{COMMAND} {release.repository.url}`, commit the result, and move the tag to that commit."
    changelog = CHANGELOG.read_text()
    if is_unreleased(changelog, release.version):
        raise ReleaseError(f"{CHANGELOG} still calls {release.version} unreleased. {remedy}")
    # GitHub ignores capitals in a URL, but the notes' checksums do not.
    stale = [
        path
        for path, text in changed_files(release).items()
        if without_notes(text).lower() != without_notes(path.read_text()).lower()
    ]
    if stale:
        raise ReleaseError(f"{stale[0]} does not describe this release. {remedy}")
    return release_text(changelog, release)


def main() -> int:
    parser = argparse.ArgumentParser(prog=COMMAND)
    parser.add_argument("url", metavar="URL")
    parser.add_argument("--check", action="store_true")
    parser.add_argument("--registry", metavar="HOST")
    arguments = parser.parse_args()
    try:
        release = read_release(arguments.url, arguments.registry)
        sys.stdout.write(check(release) if arguments.check else prepare(release))
    except ReleaseError as error:
        sys.stderr.write(f"{COMMAND}: {error} Nothing was changed.\n")
        return 2
    except OSError as error:
        sys.stderr.write(f"{COMMAND}: {error}. Fix that, and run this again.\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
