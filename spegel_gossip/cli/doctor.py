"""`spegel-gossip doctor`: diagnose a node or the cluster."""

import json
import os
import platform
import re
import sys
from collections import Counter
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import redirect_stdout
from functools import partial
from pathlib import Path
from typing import Any

import click

from spegel_gossip.cli.admin_options import SOCKET_FLAGS, key_argument, node_socket
from spegel_gossip.cli.cluster import print_health
from spegel_gossip.cli.output import json_option, print_finding, print_json, print_level, print_line
from spegel_gossip.cli.settings import load_settings, read_settings_file, setting_options
from spegel_gossip.config import SETTINGS
from spegel_gossip.diagnostics.admin.client import AdminError, NodeNotRunningError, admin_get, admin_post
from spegel_gossip.diagnostics.admin.shapes import ExplainShape, FindingShape, FindingsShape, finding_shape
from spegel_gossip.diagnostics.cluster.shapes import HealthShape, ProblemShape
from spegel_gossip.diagnostics.doctor.settings import RunningSettings
from spegel_gossip.errors import ConfigError
from spegel_gossip.pullpath.containerd_config.process import environment_of
from spegel_gossip.util.findings import DOCS, Basis, Check, Finding, ImageCause, Level, format_count, in_order
lazy from spegel_gossip.cli.explain import explained_image, suggestion
lazy from spegel_gossip.diagnostics.doctor.bundle import collect_host_files, write_bundle
lazy from spegel_gossip.diagnostics.doctor.causes import image_cause
lazy from spegel_gossip.diagnostics.doctor.disk import full_disk
lazy from spegel_gossip.diagnostics.doctor.image import MB, image_findings, is_absent, missing_bytes, warning
lazy from spegel_gossip.diagnostics.doctor.machine import examine, finding_from
lazy from spegel_gossip.version import __version__

type _LoadSettings = Callable[[], dict[str, Any]]

FINDINGS_TIMEOUT = 15.0
"""Seconds to wait for the running node's `doctor` results.

The node may spend up to 10 seconds probing other cluster members before it responds.
"""

_ROUTES = ("status", "members", "ring", "leases", "log")
"""The admin API routes whose responses go into a support bundle, in addition to the check results."""

_OBJECT_NAME = re.compile(
    r"(?:(?:pods?|po|nodes?|deploy|deployments?|ds|daemonsets?|sts|statefulsets?|jobs?)/)?([a-z0-9.-]+)"
)
"""An argument that may name a Kubernetes object, although it is a valid image name too."""

_NETWORK = re.compile(r"(?i)(https?|no)_proxy|SSL_CERT_(FILE|DIR)")
"""The variables of containerd's environment that decide how it reaches a registry."""

_CHECKS = [check.value for check in Check]


@click.command("doctor")
@click.argument("image", required=False)
@click.option("--cluster", is_flag=True, help="Check every node in the cluster, and group identical results.")
@click.option(
    "--pull",
    is_flag=True,
    envvar="SPEGEL_GOSSIP_DOCTOR_PULL",
    help="Also run test pulls on this node, to check that containerd tries the mirror first and falls back "
    "to the registry.",
)
@json_option
@click.option(
    "--bundle",
    metavar="FILE",
    type=click.Path(dir_okay=False, allow_dash=True),
    help="Also write a support bundle, without secrets, to a new .tar.gz file, or to standard output (-).",
)
# The kubectl plugin replaces the cluster's verdict, and has this line printed before it.
@click.option("--verdict-mark", default="", hidden=True, envvar="SPEGEL_GOSSIP_DOCTOR_VERDICT_MARK")
@setting_options(*SETTINGS, in_help=SOCKET_FLAGS)
def doctor(
    *,
    image: str | None,
    cluster: bool,
    pull: bool,
    as_json: bool,
    bundle: str | None,
    verdict_mark: str,
    **flags: Any,  # noqa: ANN401 - unparsed flag values
) -> None:
    """Diagnose this node or the cluster, and suggest remedies.

    The running mirror performs the checks. If no mirror is running, check whether one could start on this
    machine; pass the same flags or --config as to `run`. With IMAGE, first report which nodes hold the image,
    where a pull would get it, and any reason why the pull would bypass the mirror.

    The exit code is 1 if a check fails.
    """
    if cluster and (image is not None or bundle is not None):
        raise click.UsageError("--cluster cannot be combined with IMAGE or --bundle, which concern one node")
    if (is_piped := bundle == "-") and sys.stdout.isatty():
        raise click.UsageError("--bundle - writes an archive: redirect it to a file, and omit kubectl's -t")
    if image is not None:
        key_argument(image)
    file = read_settings_file(flags, os.environ)
    socket = node_socket({name: flags[name] for name in SOCKET_FLAGS}, file)
    # The other settings are needed only if no node responds, and an invalid one is then a finding.
    load = partial(load_settings, flags, file=file)
    if cluster:
        _check_cluster(socket, pull=pull, as_json=as_json, verdict_mark=verdict_mark)
        return
    response = _examine(socket, image, load)
    if pull and response["node"]:
        response["findings"].append(_check_pulls(socket))
    with redirect_stdout(sys.stderr if is_piped else sys.stdout):
        if as_json:
            print_json(response)
        elif image is not None and response["node"]:
            _print_for_image(response["findings"])
        else:
            _print(response["findings"])
    if bundle is not None:
        _write_bundle(None if is_piped else Path(bundle), socket, response, load)
        # The plugin adds where a piped bundle has gone.
        written = "" if is_piped else f"wrote {bundle}; "
        print_line(f"{written}review the bundle's contents before you share it", err=True)
    if any(finding["level"] == Level.FAIL for finding in response["findings"]):
        raise click.exceptions.Exit(1)


def _check_cluster(socket: Path, *, pull: bool, as_json: bool, verdict_mark: str) -> None:
    health: HealthShape = admin_get(socket, "/cluster/findings")
    if pull:
        _add_to_health(health, _check_pulls(socket))
    if as_json:
        print_json(health)
    else:
        print_health(health, verdict_mark=verdict_mark)
    if health["level"] == Level.FAIL:
        raise click.exceptions.Exit(1)


def _check_pulls(socket: Path) -> FindingShape:
    try:
        response: FindingsShape = admin_post(socket, "/pull-proof", {})
    except AdminError as exc:
        remedy = "try again on a node that runs containerd and this release of the mirror"
        return finding_shape(Check.PULL.warn(f"not proven that pulls reach a registry: {exc}", remedy))
    return response["findings"][0]


def _add_to_health(health: HealthShape, finding: FindingShape) -> None:
    """Add a result of the node that was asked to the cluster's results."""
    check, level = finding["check"], finding["level"]
    if all(known["check"] != check for known in health["checks"]):
        counts = Counter([level])
        health["checks"].append(
            {"check": check, "ok": counts[Level.OK], "warn": counts[Level.WARN], "fail": counts[Level.FAIL]}
        )
    if level == Level.OK:
        return
    if health["level"] != Level.FAIL:
        health["level"] = level
    problem: ProblemShape = {
        "check": check,
        "level": level,
        "title": finding.get("cause") or finding["summary"],
        "nodes": [health["node"]],
        "about": [],
        "summary": finding["summary"],
        "remedy": finding["remedy"],
        "link": f"{DOCS}/operations.md#{check}",
    }
    health["findings"].insert(0, problem)


def _examine(socket: Path, image: str | None, load: _LoadSettings) -> FindingsShape:
    try:
        response: FindingsShape = admin_get(socket, "/findings", timeout=FINDINGS_TIMEOUT)
        if image is not None:
            # Findings about other images are irrelevant here.
            response["findings"] = [
                finding for finding in response["findings"] if finding["check"] != Check.IMAGE
            ]
            known_remedies = {finding["remedy"] for finding in response["findings"]}
            response["findings"] += [
                finding_shape(finding) for finding in _check_image(image, socket, known_remedies)
            ]
    except NodeNotRunningError as exc:
        findings = in_order(_check_host(exc, load))
    except AdminError as exc:
        findings = [finding_from(Check.NODE, exc.explanation)]
    else:
        return response
    return {"node": "", "findings": [finding_shape(finding) for finding in findings]}


def _check_image(image: str, socket: Path, known_remedies: Container[str]) -> Iterator[Finding]:

    explained = explained_image(socket, image)
    is_unknown = not explained["parts"] and "unfinished" not in explained and "similar" not in explained
    if is_unknown and (named := _OBJECT_NAME.fullmatch(image)):
        yield Check.IMAGE.warn(
            f"`doctor` takes an image, not a pod or a node, and no node has the image {explained['image']}",
            f"for a pod, run `kubectl spegel-gossip why {named[1]}`, or give an image from `kubectl describe "
            f"pod {named[1]}`; to ask Docker Hub for this image, add its tag: {image}:latest",
        )
        return
    settings = RunningSettings(admin_get(socket, "/settings"))

    probes: list[ImageCause] = []
    failures: list[AdminError] = []

    def check(method: str) -> ImageCause | None:
        if failures or ("tag" not in explained and "@" not in image):
            return None
        try:
            probes.append(_check_registry(socket, explained, method, settings))
        except AdminError as exc:
            failures.append(exc)
            return None
        return probes[-1]

    found = list(image_findings(explained, known_remedies, machine=platform.machine(), check_registry=check))
    if "similar" in explained and is_absent(probes[-1] if probes else check("HEAD")):
        meant = suggestion(explained["similar"])
        yield warning(image_cause("similar-name", image=explained["image"], suggestion=meant))
    yield from found
    for failure in failures:
        remedy = "try again; after an upgrade, restart the mirror first"
        yield Check.IMAGE.warn(f"the registry of {explained['image']} was not tested: {failure}", remedy)
    missing = missing_bytes(explained)
    limit = settings.upload_limit
    if limit is not None and not missing and all(finding.level is Level.OK for finding in found):
        # Show the upload limit, because `doctor` on a slow peer tells the operator to check this node.
        yield Finding(
            check=Check.IMAGE,
            level=Level.OK,
            summary=f"uploads from this node are limited to {limit / MB:.1f} MB/s in total",
            remedy="raise --upload-limit if peers pull slowly from this node",
        )
    full = full_disk(settings.containerd_root, missing)
    if full is not None and full.remedy not in known_remedies:
        yield full


def _check_registry(
    socket: Path, explained: ExplainShape, method: str, settings: RunningSettings
) -> ImageCause:
    arguments = {"image": explained["image"], "method": method}
    if explained.get("had_api_root"):
        arguments["had_api_root"] = "true"
    if (environment := environment_of(settings.containerd_address)) is not None:
        arguments["has_environment"] = "true"
        arguments |= {f"env.{name}": text for name, text in environment.items() if _NETWORK.fullmatch(name)}
    fields = admin_post(socket, "/registry-check", arguments)
    return ImageCause(
        fields["code"], Basis(fields["basis"]), fields["reason"], fields["remedy"], fields["values"]
    )


def _check_host(error: NodeNotRunningError, load: _LoadSettings) -> list[Finding]:

    not_running = Check.NODE.fail(
        f"the mirror is not running: {error.explanation.summary}",
        "start the mirror; if it exited, see the other failed checks and the end of its log",
    )
    try:
        return [not_running, *examine(load())]
    except ConfigError as exc:
        return [not_running, finding_from(Check.SETTINGS, exc.explanation)]


def _print(findings: Sequence[FindingShape]) -> None:
    """Print the check results, with failures last so that they stay visible in a terminal."""

    def sort_key(finding: FindingShape) -> tuple[bool, bool, int]:
        level, check = finding["level"], finding["check"]
        at = _CHECKS.index(check) if check in _CHECKS else len(_CHECKS)
        return level == Level.FAIL, level != Level.OK, at

    for finding in sorted(findings, key=sort_key):
        print_finding(finding)


def _print_for_image(findings: Sequence[FindingShape]) -> None:
    """Print the results for the image, then the node's problems, and only count the checks that passed."""
    of_node = [finding for finding in findings if finding["check"] != Check.IMAGE]
    for finding in findings:
        if finding["check"] == Check.IMAGE:
            print_finding(finding)
    _print([finding for finding in of_node if finding["level"] != Level.OK])
    if passed := sum(finding["level"] == Level.OK for finding in of_node):
        checks = format_count(passed, "other check")
        print_level(Level.OK, f"{checks} passed; `spegel-gossip doctor` lists them")


def _write_bundle(path: Path | None, socket: Path, response: FindingsShape, load: _LoadSettings) -> None:

    files = {"version.txt": __version__, "findings.json": json.dumps(response, indent=2)}
    for route in _ROUTES:
        try:
            value = admin_get(socket, f"/{route}")
        except AdminError as exc:
            files[f"{route}.txt"] = str(exc)
            continue
        if route == "log":
            files["log.txt"] = "\n".join(value["lines"])
        else:
            files[f"{route}.json"] = json.dumps(value, indent=2)
    hosts_dirs: list[Path] = []
    try:
        settings = _settings(socket, load)
        files["settings.txt"] = "\n".join(f"{name} = {value}" for name, value in settings.items())
        hosts_dirs = [Path(directory) for directory in settings["hosts_dir"].split(":")]
    except ConfigError as exc:
        files["settings.txt"] = str(exc)
    files |= dict(collect_host_files(hosts_dirs))
    write_bundle(path, files)


def _settings(socket: Path, load: _LoadSettings) -> dict[str, str]:
    """Return the running node's settings. If no node responds, load this command's own instead."""
    try:
        settings: dict[str, str] = admin_get(socket, "/settings")
    except AdminError:
        return {name: str(value) for name, value in load().items()}
    return settings
