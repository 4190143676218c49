"""The commands of docs/tasks/warm-updates.md that pull an image ahead of a Deployment."""

from kube.documents import code_block
from kubelab.archives import program_image
from kubelab.programs import program
from lab.images import MIB


def test_the_first_pull_succeeds_for_an_image_without_any_tools(cluster):
    image = program_image(program("pause"), layers={92: MIB})
    cluster.push(image, "shop/api", "1.5.0")

    cluster.shell(code_block("docs/tasks/warm-updates.md", "kubectl run first-pull").partition("sleep")[0])

    assert cluster.registry.blob_bytes(image) >= MIB
    assert "first-pull" not in cluster.kubectl("get", "pods")
