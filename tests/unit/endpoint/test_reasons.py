import pytest

from spegel_gossip.endpoint.responses import ERROR_RESPONSES, Kind, TagPolicyError, error_response
from spegel_gossip.interfaces.declines import DeclineReason, DeferredToRegistryError, RegistryDownError
from spegel_gossip.oci.reference import TagName

WITH_OWN_REASON = {
    DeferredToRegistryError: DeferredToRegistryError(DeclineReason.REGISTRY_SENDS_MANIFESTS),
    RegistryDownError: RegistryDownError(DeclineReason.REGISTRY_DECIDES, "down"),
    TagPolicyError: TagPolicyError(TagName.parse("r.example/app:v1"), DeclineReason.TAG_NEVER),
}
FALLING_BACK = [kind for kind, row in ERROR_RESPONSES if row.status == 503 or "fall back" in row.advice]


@pytest.mark.parametrize("kind", FALLING_BACK)
def test_every_response_that_sends_a_client_to_the_registry_has_a_reason(kind):
    # The constructors differ, and the response needs only the type and the attempts.
    error = WITH_OWN_REASON.get(kind) or kind.__new__(kind)
    error.attempts, error.key = (), "sha256:0"

    assert isinstance(error_response(error, Kind.MANIFEST).declined, DeclineReason)
