import pytest

from e2e.pods.builders import Pod


@pytest.fixture(scope="module")
def shared_pod(shared_lab):
    return Pod(shared_lab)


@pytest.fixture
def pod(lab, shared_pod):
    """A pod in a lab whose mirrors the test starts."""
    yield shared_pod
    lab.registry.namespace.heal()
    lab.registry.tokens.anonymous_failure = None


@pytest.fixture(scope="module")
def _mirrors(shared_lab, shared_pod):
    shared_pod.start_mirrors()
    yield
    shared_lab.end_nodes()


@pytest.fixture
def served_pod(shared_lab, shared_pod, _mirrors):
    """A pod beside running mirrors, for a file whose tests stop nothing but the registry."""
    shared_lab.registry.start()
    shared_lab.registry.forget()
    yield shared_pod
    shared_lab.registry.tokens.anonymous_failure = None
