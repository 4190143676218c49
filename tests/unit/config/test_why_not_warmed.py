"""Which setting keeps a node from warming an image, as `doctor IMAGE` reports it."""

import pytest

from spegel_gossip.config import NodeConfig
from spegel_gossip.config.values import parse_labelled_patterns
from spegel_gossip.diagnostics.doctor.image import image_findings
from spegel_gossip.oci.reference import Reference

WARM_ON = parse_labelled_patterns(["tier=prod,pool=gpu:/model$", "pool=big:/model$", "pool=db:/postgres$"])


@pytest.mark.parametrize(
    ("repository", "labels", "warm_updates", "reason"),
    [
        ("model", {"pool": "gpu"}, False, "does not match the selector pool=gpu,tier=prod or pool=big"),
        ("model", {"pool": "big"}, False, ""),
        ("app", {"pool": "big"}, False, "no pattern"),
        ("app", {}, True, "another version"),
    ],
)
def test_the_reason_names_the_setting(repository, labels, warm_updates, reason):
    config = NodeConfig(node_name="a", plaintext=True, warm_on=WARM_ON, warm_updates=warm_updates)

    why = config.why_not_warmed(Reference.parse(f"r.io/{repository}:v2"), False, labels)

    assert reason in why
    assert bool(why) == bool(reason)


def test_doctor_prints_the_reason():
    *_, last = image_findings({"image": "model", "node": "a", "parts": [], "not_warmed": "pool=gpu"})

    assert last.summary == "model is not warmed here: pool=gpu"
