"""The table of decisions. Each row changes the first attempt to pull an image that the cluster has pulled."""

from dataclasses import replace

import pytest

from spegel_gossip.admission.names import Action, Origin
from spegel_gossip.ledger.attempts import RETRY_AFTER, Probed
from spegel_gossip.oci.resolve_policy import ResolvePolicy
from spegel_gossip.probes.results import NO_RESULT, Contact
from spegel_gossip.resolving.decision import Need, Situation, decide
from spegel_gossip.resolving.outages.evidence import MEMORY, TEST_INTERVAL
from unit.resolving.scripted import (
    BAD_CERTIFICATE,
    DENIED,
    DROPPED,
    ERROR,
    FOUND,
    NOT_FOUND,
    REFUSED,
    STALLED,
    THROTTLED,
    TOKEN_ERROR,
    changed,
)

FIRST = Situation(
    policy=ResolvePolicy.FALLBACK,
    origin=Origin.PULLED,
    furthest=Contact.COMPLETED,
    has_manifest=True,
    is_proved=True,
    is_contradicted=False,
)
RETRY = replace(FIRST, failed_ago=RETRY_AFTER)
NEW_IMAGE = replace(FIRST, origin=Origin.ABSENT)
IMPORT = replace(FIRST, origin=Origin.IMPORTED)
RETAG = replace(FIRST, origin=Origin.RETAGGED)
OUTAGE = replace(FIRST, probe=ERROR)
RATE_LIMIT = replace(RETRY, probe=THROTTLED, is_public_repository=True)
HANGING = replace(FIRST, check=STALLED, may_hang=True, furthest=Contact.RESPONDED)

DECISIONS = {
    Need.CHECK: {
        "a first attempt": FIRST,
        "an import": IMPORT,
        "the retry of an import by default": replace(
            IMPORT, policy=ResolvePolicy.PUBLIC, failed_ago=RETRY_AFTER
        ),
        "a pulled image with a reserved name": replace(FIRST, has_reserved_name=True),
        "an old failure of a probe": replace(FIRST, earlier=ERROR),
        "a new image, even on a retry": replace(NEW_IMAGE, failed_ago=RETRY_AFTER, is_suspect=True),
        "a failure before a recovery": replace(RETRY, recovered_ago=RETRY_AFTER / 2),
        "a failure after an answered probe": replace(RETRY, failed_beside=Probed.ANSWER),
    },
    Need.PROBE: {
        "a retry, even with blocked probes": replace(RETRY, are_probes_blocked=True),
        "a client that never retries": replace(FIRST, is_only_attempt=True),
        "a suspect registry": replace(FIRST, is_suspect=True),
        "a failed check": replace(FIRST, check=ERROR),
        "a containerd that would hang": HANGING,
        "a new image after an old error": replace(NEW_IMAGE, earlier=ERROR, earlier_age=TEST_INTERVAL),
        "a new image after a refused connection": replace(NEW_IMAGE, earlier=REFUSED),
    },
    Need.LOGIN: {"a retry whose probe is answered": replace(RETRY, probe=DENIED)},
    Need.ENTITLEMENT: {
        "an outage by default": replace(OUTAGE, policy=ResolvePolicy.PUBLIC, has_manifest=None),
        "an outage under login": replace(OUTAGE, policy=ResolvePolicy.LOGIN, has_manifest=None),
        "a declared outage": replace(FIRST, policy=ResolvePolicy.PUBLIC, is_declared_down=True),
        "a rate limit": replace(RATE_LIMIT, policy=ResolvePolicy.PUBLIC),
    },
    Need.MANIFEST: {"an outage, before its proof": replace(OUTAGE, has_manifest=None, is_proved=None)},
    Need.PROOF: {
        "an error": replace(OUTAGE, is_proved=None),
        "a stalled probe": replace(FIRST, probe=STALLED, is_proved=None),
        "an import in an outage": replace(IMPORT, probe=ERROR, is_proved=None),
    },
    Need.WITNESSES: {
        "a proved outage": replace(OUTAGE, is_contradicted=None),
        "a rate limit": replace(RATE_LIMIT, is_contradicted=None),
    },
    Action.DEFER: {
        "a contradicted rate limit": replace(RATE_LIMIT, is_contradicted=True),
        "an import that the registry lacks": replace(
            IMPORT, probe=NOT_FOUND, is_public_repository=True, failed_ago=RETRY_AFTER
        ),
        "a reserved name under registry": replace(
            IMPORT, policy=ResolvePolicy.REGISTRY, has_reserved_name=True
        ),
        "the policy registry": replace(OUTAGE, policy=ResolvePolicy.REGISTRY),
        "a new image under cluster": replace(NEW_IMAGE, policy=ResolvePolicy.CLUSTER),
        "an answered check": replace(FIRST, check=DENIED),
        "an answered probe": replace(FIRST, probe=DENIED),
        "a login that works": replace(RETRY, probe=FOUND, is_login_tested=True),
        "a retag of a private name": replace(RETAG, failed_ago=RETRY_AFTER, probe=DENIED),
        "a stalled check": replace(HANGING, may_hang=False),
        "a stalled check for a new image": replace(HANGING, origin=Origin.ABSENT),
        "a host that has always been silent": replace(HANGING, furthest=Contact.CONNECTED),
        "a stalled probe for a new image": replace(NEW_IMAGE, probe=STALLED),
        "blocked probes": replace(FIRST, are_probes_blocked=True),
        "an error of blocked probes": replace(OUTAGE, are_probes_blocked=True),
        "probes that were always blocked": replace(
            RETRY, probe=REFUSED, are_probes_blocked=True, furthest=Contact.NONE
        ),
        "an outage without proof": replace(OUTAGE, is_proved=False),
        "an error with unknown hosts": replace(FIRST, probe=changed(ERROR, has_unknown_hosts=True)),
        "a rate limit on a first attempt": replace(RATE_LIMIT, failed_ago=None),
        "a rate limit long after the failure": replace(RATE_LIMIT, failed_ago=MEMORY),
        "a rate limit on a private image": replace(RATE_LIMIT, is_public_repository=False),
        "a rate limit that another pull has passed": replace(RATE_LIMIT, is_under_way=True),
        "a rate limit with unknown hosts": replace(
            RATE_LIMIT, probe=changed(THROTTLED, has_unknown_hosts=True)
        ),
        "a public image without a rate limit": replace(RATE_LIMIT, probe=NO_RESULT),
        "an import that the registry has": replace(IMPORT, probe=FOUND),
        "an import of a private name": replace(IMPORT, probe=DENIED, failed_ago=RETRY_AFTER),
        "an import of a name that may be hidden": replace(IMPORT, probe=NOT_FOUND),
        "an import in a rate limit": replace(RATE_LIMIT, origin=Origin.IMPORTED),
        "an import without a probe": replace(IMPORT, probe=NO_RESULT),
    },
    Action.REPORT_OUTAGE: {
        "a new image after a recent error": replace(NEW_IMAGE, earlier=ERROR),
        "an unknown login": replace(OUTAGE, policy=ResolvePolicy.LOGIN, is_entitled=False),
        "a lost manifest": replace(OUTAGE, has_manifest=False),
        "a token error on a first attempt": replace(FIRST, probe=TOKEN_ERROR),
        "a private image": replace(OUTAGE, policy=ResolvePolicy.PUBLIC, is_entitled=False),
        "a contradicted outage": replace(OUTAGE, is_contradicted=True),
        "an import in an outage": replace(IMPORT, policy=ResolvePolicy.PUBLIC, probe=ERROR, is_entitled=True),
        "an import behind a firewall": replace(IMPORT, probe=ERROR, furthest=Contact.CONNECTED),
        "a retag in an air gap": replace(RETAG, probe=REFUSED, furthest=Contact.NONE),
        "a step that no probe has passed": replace(FIRST, probe=ERROR, furthest=Contact.CONNECTED),
        "an import beside a token service that never worked": replace(
            IMPORT, probe=TOKEN_ERROR, furthest=Contact.RESPONDED
        ),
        "a registry that was never reached": replace(FIRST, probe=REFUSED, furthest=Contact.NONE),
        "a bad certificate": replace(FIRST, probe=BAD_CERTIFICATE),
    },
    Action.SERVE_OUTAGE: {
        "a proved outage": OUTAGE,
        "a check that cannot connect": replace(FIRST, check=DROPPED),
        "a declared outage": replace(FIRST, is_declared_down=True, is_proved=None, is_contradicted=None),
        "an import under fallback": replace(IMPORT, probe=ERROR),
        "a public image": replace(OUTAGE, policy=ResolvePolicy.PUBLIC, is_entitled=True),
        "a known login": replace(OUTAGE, policy=ResolvePolicy.LOGIN, is_entitled=True),
        "a token error on a retry": replace(RETRY, probe=TOKEN_ERROR),
        "a retry with blocked probes": replace(RETRY, probe=ERROR, are_probes_blocked=True),
    },
    Action.SERVE_RATE_LIMIT: {"the retry of a public image": RATE_LIMIT},
    Action.SERVE_POLICY: {"the policy cluster": replace(FIRST, policy=ResolvePolicy.CLUSTER)},
    Action.SERVE_IMPORT: {
        "an import with a reserved name": replace(
            IMPORT, policy=ResolvePolicy.PUBLIC, has_reserved_name=True
        ),
        "a retag with a reserved name": replace(RETAG, policy=ResolvePolicy.LOGIN, has_reserved_name=True),
    },
}


@pytest.mark.parametrize("expected", DECISIONS)
def test_each_situation_has_its_decision(expected):
    for case, situation in DECISIONS[expected].items():
        decision = decide(situation)
        assert (decision if isinstance(decision, Need) else decision.action) is expected, case


def test_an_attempt_records_whether_its_probe_was_answered_or_could_not_connect():
    probed = [replace(FIRST, probe=one).probed for one in (DENIED, REFUSED, ERROR, None)]

    assert probed == [Probed.ANSWER, Probed.NO_CONNECTION, Probed.UNKNOWN, Probed.UNKNOWN]


@pytest.mark.parametrize(
    ("changes", "key", "words"),
    [
        ({"failed_ago": RETRY_AFTER}, "attempt", "retry"),
        ({"is_declared_down": True}, "registry", "declared"),
        ({"are_probes_blocked": True}, "probes", "blocked"),
        ({"is_entitled": True, "policy": ResolvePolicy.LOGIN}, "login", "known"),
        ({"is_entitled": False, "policy": ResolvePolicy.LOGIN}, "login", "unknown"),
        ({"is_entitled": False, "policy": ResolvePolicy.PUBLIC}, "public", "not"),
        ({"is_proved": False}, "outage", "confirmed"),
    ],
)
def test_explain_names_each_unusual_input(changes, key, words):
    assert words in replace(FIRST, **changes).describe()[key].split()
    assert words not in FIRST.describe().get(key, "")
