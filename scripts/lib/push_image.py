"""`scripts/image --push`: the installer's build and push, for those who install in another way."""

import tempfile
from pathlib import Path

import click

from installer import step
from installer.image import lay_out, parse_repository, push_image
from installer.nodes import ARCHITECTURES


@click.command()
@click.argument("repository", type=parse_repository)
@click.option("--plain-http", is_flag=True, help="Push without TLS.")
def push(*, repository: str, plain_http: bool) -> None:
    """Build the image for amd64 and arm64, and push both to REPOSITORY under one tag."""
    with tempfile.TemporaryDirectory() as layout:
        tag = lay_out(sorted(ARCHITECTURES), Path(layout))
        push_image(Path(layout), f"{repository}:{tag}", plain_http=plain_http)
    step(f"set image.repository to {repository}, and image.tag to {tag}")


if __name__ == "__main__":
    push(prog_name="scripts/image --push")
