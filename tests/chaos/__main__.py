"""The command behind scripts/test chaos."""

import shutil
import sys
import tempfile

import click

from chaos.run import ChaosRun
from lab.cluster import NODE_NAMES, Lab
from lab.containerd import ContainerdMissingError, containerd_build, containerd_versions
from spegel_gossip.cli.output import print_line


@click.command("chaos")
@click.option("--seed", "seeds", type=int, multiple=True, default=[1], help="One run for each seed.")
@click.option("--seconds", type=click.FloatRange(10), default=60.0, show_default=True, help="For each run.")
@click.option("--nodes", type=click.IntRange(3, len(NODE_NAMES) - 1), default=5, show_default=True)
@click.option("--containerd", "versions", metavar="VERSION", multiple=True, help="Default: all installed.")
def main(seeds, seconds, nodes, versions):
    """Inject random faults while all nodes pull, and compare each outcome with that without a mirror."""
    try:
        versions = [containerd_build(one).version for one in versions] or sorted(containerd_versions())
    except ContainerdMissingError as error:
        raise click.UsageError(str(error)) from error
    failed = []
    for seed in seeds:
        print_line(f"seed {seed}: {nodes} nodes, {seconds:g} s, containerd {', '.join(versions)}")
        with Lab(nodes=nodes + 1, containerd=versions[0]) as lab:
            violations = ChaosRun(lab, seed=seed, seconds=seconds, versions=versions, report=print_line).run()
            for violation in violations:
                print_line(f"VIOLATION: {violation}")
            if violations:
                failed.append(seed)
            print_line(f"seed {seed}: " + (f"logs are in {save_logs(lab, seed)}" if violations else "passed"))
    if failed:
        sys.exit(f"failed seeds: {', '.join(map(str, failed))}")


def save_logs(lab, seed):
    target = tempfile.mkdtemp(prefix=f"chaos-{seed}-")
    shutil.copy(lab.registry.log, target)
    for log in lab.directory.glob("*/*.log"):
        shutil.copy(log, f"{target}/{log.parent.name}-{log.name}")
    return target


main()
