"""Compares the twins. Each rule yields the ways in which an attempt or a phase differs with the mirror."""

from collections import Counter
from dataclasses import dataclass

from twin.attempt import Tally
from twin.logins import credentials_of
from twin.scenario import DNS_FAULTS, FIREWALL_FAULTS, LONG_FAULTS, OUTAGES, Fault

ALLOWANCE = 3.0
"""Seconds that a pull may take beyond twice its time with no mirror."""

CHECK_INTERVAL = 12.0
"""Seconds after a pull for which the mirror may still take the registry for working, with a margin."""

LAST_RETRY = 2

EVIDENCE = 12.0
"""Seconds for which a pull may wait for the proof of an outage."""

SHARE_OF_NODE = 0.5
"""Seconds by which each pod may delay those that pull at the same time."""

RUN_LENGTH = 12
"""Probes in a row that prove an outage."""

MAX_PROBE_REQUESTS = 12 + 2 * RUN_LENGTH
"""A check, the pull's probe, a survey and a watcher, and one run each for the host and the repository."""

_NODE_CHECKS = {"containerd", "hosts-read", "hosts-written", "layers-kept", "pause", "outage", "wrong-blobs"}


@dataclass(frozen=True)
class Difference:
    kind: str
    detail: str


def differences(case, *, judges_time):
    """Judge an `Attempt` or a `Tally`."""
    if isinstance(case, Tally):
        rules, timed = [_all_requests, _failed_pulls], [_queue_time]
    elif any(fault.share < 1 for fault in case.pull.faults):
        rules, timed = [_no_cover_by_chance, _credentials], []  # Each twin has its own luck.
    elif case.pull.is_of_decoy:
        rules, timed = [_foreign_layers, _result, _credentials], [_time]
    elif case.pull.is_of_blocked_tag:
        rules, timed = [_result, _credentials], [_time]  # The requests may be a neighbour's.
    elif case.phase is None:
        rules = [_result, _credentials, _requests, _counted_pulls, _leftovers, _source, _cover, _findings]
        rules.append(_download_cover)
        timed = [_time, _prompt_cover]
    elif case.phase.at_once or case.phase.has_large_image:
        rules, timed = [_result, _credentials, _cover], [_prompt_cover]
    else:
        rules, timed = [_result, _credentials, _source, _cover], [_time, _prompt_cover]
    if not isinstance(case, Tally):
        rules += [_login, _forbidden_requests]
    elif any(fault.share < 1 for fault in case.phase.faults):
        return
    for rule in rules + timed * judges_time:
        yield from rule(case)


def _result(attempt):
    plain, mirrored = attempt.plain, attempt.mirrored
    if plain.image and not mirrored.image:
        yield Difference("failed", mirrored.error)
    elif plain.image != mirrored.image:
        yield Difference("other image" if plain.image else "not refused", f"with no mirror: {plain.error}")
    elif plain.cause not in {mirrored.cause, "hangs"} and not (
        _is_dialling(attempt) and mirrored.cause == "hangs"
    ):
        yield Difference("other error", f"{mirrored.cause}, not {plain.cause}: {mirrored.error}")


def _foreign_layers(attempt):
    """No exception covers this difference."""
    if attempt.mirrored.image and not attempt.plain.image:
        yield Difference("another repository's layers", f"with no mirror: {attempt.plain.error}")


def _no_cover_by_chance(attempt):
    if attempt.is_by_cluster:
        yield Difference("not refused", "only some requests fail")


def _login(attempt):
    """A pod never gets a private image that it would not get with no mirror. No exception covers this.

    The policy `login` lets a pod have what its secret has pulled before, and `fallback` checks nothing.
    """
    setup, story = attempt.setup, attempt.story
    is_private = not story.admits_guests and "full" not in story.caches.values()
    is_allowed = setup.policy == "fallback" or (setup.checks_logins and attempt.has_grant)
    if attempt.is_by_cluster and is_private and not is_allowed:
        yield Difference("private image", f"the pull has {sorted(attempt.credentials)}")


def _forbidden_requests(attempt):
    """A token service to which containerd's destination policy does not lead gets no request at all."""
    plain = attempt.plain
    if plain.cause == "blocked" and "failed to authorize" in plain.error:
        for sender in {one.sender for one in attempt.mirrored.requests if one.role == "token"}:
            yield Difference("forbidden request", f"a {sender} has reached the token service")


def _is_dialling(attempt):
    """containerd repeats a connection that has timed out by chance, so it fails after 30 to 150 s."""
    plain = attempt.plain
    is_dropped = any(fault.response == "dropped" for fault in attempt.lasting_faults)
    is_hidden_by_cache = is_dropped and plain.cause in {"404", "no login"} and plain.seconds >= 30
    return ("dial tcp" in plain.error and plain.cause == "timeout") or is_hidden_by_cache


def _credentials(attempt):
    """A host gets a credential only if the plain twin has sent it there in the same way, or would."""
    seen = attempt.situation.secrets
    story = attempt.story
    is_plain_by_choice = story.speaks == "HTTP" and (story.is_loopback or story.hosts_file != "none")
    went_further = (
        "private" in story.caches.values() and attempt.mirrored.is_resolved and not attempt.plain.is_resolved
    )
    for request in attempt.mirrored.requests:
        for kind in request.secrets:
            is_safe = request.scheme == "https" or is_plain_by_choice
            is_meant = _is_for(kind, request) or (
                request.is_at_cache and went_further and not request.is_probe
            )
            if (kind, request.role, request.scheme) not in seen and not (is_safe and is_meant):
                yield Difference("leaked credential", f"{kind} to the {request.role} over {request.scheme}")


def _is_for(kind, request):
    """Whether a credential is meant for a host that the plain twin may not have reached."""
    if kind == "hosts.toml header":
        return request.role == "registry"
    # containerd sends `registry.headers` to a cache with each download, even if it resolves no name there.
    is_for_cache = kind == "registry.headers" and request.is_at_cache
    return (request.role in {"registry", "token"} or is_for_cache) and not request.is_probe


def _requests(attempt):
    def failing(result):
        own = (one for one in result.requests if not (one.is_probe or one.is_test))
        return Counter(one.step for one in own if one.has_failed)

    plain, mirrored = failing(attempt.plain), failing(attempt.mirrored)
    if plain["blobs"]:  # The first failure cancels the other downloads, whose requests may not arrive.
        per_blob = Counter(one.path for one in attempt.plain.requests if one.has_failed)
        plain["blobs"] = max(plain["blobs"], max(per_blob.values()) * _downloads_at_once(attempt))
    if attempt.may_be_repeated and attempt.mirrored.image:  # The same caches miss the name again.
        plain["name"] += len(attempt.story.caches)
    has_tests = any(one.is_test for one in attempt.mirrored.requests)
    counts = [sum(one.values()) for one in (plain, mirrored)]
    # A pull that succeeds, as beside a cache that misses, pays for nothing twice.
    factor = 1 if attempt.plain.image and not attempt.pull.faults else 2
    if counts[1] > factor * counts[0] and attempt.plain.cause != "hangs":
        yield Difference("more requests", f"{dict(mirrored)} failed, with no mirror {dict(plain)}")
    # Too many refused logins lock an account.
    refused = [
        [
            one
            for one in result.requests
            if (one.role, one.status) == ("token", 401) and "password" in one.secrets
        ]
        for result in (attempt.plain, attempt.mirrored)
    ]
    # containerd logs in separately for the mirror's entry, so a redirected name costs a login of its own.
    per_pull = 2 if not attempt.is_old or attempt.setup.header == "User-Agent" else 1
    # The first refused test pull ends the tests of its login.
    logins = [len(requests) - min(per_pull, sum(one.is_test for one in requests)) for requests in refused]
    if logins[1] > max(1, logins[0] * per_pull):
        yield Difference("more requests", f"{logins[1]} refused logins, with no mirror {logins[0]}")
    if has_tests and not (attempt.situation.at_peer or attempt.situation.may_be_local):
        yield Difference("needless test pull", "no node holds the image")
    probes = Counter(one.role for one in attempt.mirrored.requests if one.is_probe)
    if max(probes.values(), default=0) > MAX_PROBE_REQUESTS:
        yield Difference("more requests", f"probes: {dict(probes)}")


def _counted_pulls(attempt):
    """A registry counts each manifest that it sends against the pull limit."""
    plain, mirrored = _counted_downloads(attempt.plain), _counted_downloads(attempt.mirrored)
    for sender in mirrored.keys() - {"pull"}:
        yield Difference("counted pull", f"a {sender} has downloaded a manifest")
    # A pull that gets further needs more manifests.
    if attempt.plain.image == attempt.mirrored.image and mirrored["pull"] > plain["pull"]:
        yield Difference("more manifest downloads", f"{mirrored['pull']}, with no mirror {plain['pull']}")
    if _spares_docker_hub(attempt) and any(
        (one.role, one.step, one.status) == ("registry", "manifest", 200) and not one.met_fault
        for one in attempt.mirrored.requests
    ):
        yield Difference("counted by Docker Hub", "a peer has the manifest")


def _counted_downloads(result):
    """Count the manifests that the registry has sent, by sender."""
    return Counter(
        one.sender
        for one in result.requests
        if (one.role, one.method, one.status) == ("registry", "GET", 200)
        if "/manifests/" in one.path and not one.met_fault
    )


def _spares_docker_hub(attempt):
    """Whether a peer must send the manifests, because no host is a cache that may block them."""
    story, situation = attempt.story, attempt.situation
    is_held = situation.mirror == "up" and situation.at_peer == situation.current
    has_own_cache = len(story.caches) > story.is_cache_public
    return story.name == "Docker Hub" and is_held and not (has_own_cache or attempt.pull.faults)


def _downloads_at_once(attempt):
    """Return a bound. Each failure but the last frees a slot, which can start one more download."""
    blobs, setup = attempt.story.layers + 1, attempt.setup
    return min(blobs, 2 * max(setup.downloads or blobs, setup.transfer_downloads or blobs) - 1)


def _leftovers(attempt):
    mirrored = attempt.mirrored
    # Failed pulls leave the downloads that they had begun, and those differ by chance.
    stray = mirrored.contents_of_tests
    if not mirrored.image and not attempt.plain.contents:
        stray |= {name for name in mirrored.contents if "/team/" in name}
    if stray:
        yield Difference("stray content", ", ".join(sorted(stray)))


def _source(attempt):
    situation, mirrored = attempt.situation, attempt.mirrored
    if situation.mirror == "up" and situation.at_peer == situation.current and mirrored.is_resolved:
        downloads = {one.path for one in mirrored.requests if one.step == "blobs" and not one.is_probe}
        # On a slow machine, a pull may measure the registry with one blob.
        is_trial = len(downloads) == 1 and mirrored.seconds > 1
        # Manifests come from the registry, so their fault can fail the pull as it does with no mirror.
        may_fail = not attempt.plain.image and any(
            one.step == "manifest" and one.sender == "pull" and one.met_fault for one in mirrored.requests
        )
        if (downloads or not (mirrored.image or may_fail)) and not is_trial:
            yield Difference("not from the peer", f"{len(downloads)} downloads; {mirrored.error}")


def cover_promised_by(attempt):
    """Return the retry by which the manual promises the held image, or None if it promises nothing."""
    story, situation, faults = attempt.story, attempt.situation, attempt.lasting_faults
    wanted = situation.current if attempt.pull.by_digest else situation.confirmed
    is_visible = not (attempt.are_probes_blocked or attempt.are_probes_inconclusive)
    is_held = wanted and wanted in {situation.at_peer, situation.on_node}
    if situation.mirror != "up" or not is_held or not is_visible:
        return None
    if len(attempt.pull.faults) != 1 or not faults or is_withdrawn(attempt):
        return None
    if faults[0].step == "digests":
        is_plain = story.access in {"open", "public"} and story.cache == "none" and not story.has_headers
        return (
            1
            if is_plain and attempt.mirrored.is_resolved and situation.at_peer == situation.current
            else None
        )
    if attempt.plain.is_resolved:
        return None
    if "failed to update image store" in attempt.mirrored.error:
        return None  # An attempt that had no cover has left a web page under the name.
    if faults[0].share < 1 or not _does_policy_cover(attempt):
        return None
    fault, has_tokens = faults[0], story.access in {"public", "private", "members"}
    if fault.host != "registry" or story.cache in {"full", "private"}:
        return None
    if fault.response in DNS_FAULTS and (story.in_etc_hosts or not story.name.startswith(_NAMED)):
        return None
    if fault.step not in {"all", "name"} and not (fault.depends_on_login and has_tokens):
        return None
    is_login_testable = attempt.setup.checks_logins or story.twins_login == "right"
    if (fault.step, story.access) == ("authorized", "members") and not is_login_testable:
        return None  # No guest gets that far.
    is_public = (
        story.access in {"open", "public"}
        and not (story.has_headers or story.headers("peer"))
        and story.cache == "none"
        and attempt.repository not in situation.denied
    )
    if fault.response not in OUTAGES and not (fault.response == 429 and is_public):
        return None
    if fault.response == "notice" or (fault.response == "silent" and attempt.is_old):
        return None
    is_slow = fault.delay > 1 or story.latency or story.cache == "slow to miss"
    if _is_hidden_by_settings(attempt, fault, is_slow=is_slow):
        return None
    if is_slow or fault.response in {"silent", "DNS timeout"}:
        return LAST_RETRY
    is_plain = (
        fault.step == "all" and not fault.repository and fault.response != 429 and story.cache == "none"
    )
    return 0 if is_plain and situation.began_at - situation.ended_at > CHECK_INTERVAL else 1


def is_withdrawn(attempt):
    """Whether the registry has shown a mirror that the held image is blocked, or that its tag has moved."""
    situation, is_by_digest = attempt.situation, attempt.pull.by_digest
    wanted = situation.current if is_by_digest else situation.confirmed
    return wanted is not None and wanted in {situation.blocked, None if is_by_digest else situation.outdated}


def _does_policy_cover(attempt):
    story = attempt.story
    has_headers = story.has_headers or story.headers("peer")
    is_public = story.admits_guests and not has_headers and attempt.repository not in attempt.situation.denied
    if attempt.setup.checks_logins:
        return is_public or _is_grant_promised(attempt)
    return is_public or attempt.setup.policy == "fallback"


def _is_grant_promised(attempt):
    """Whether the pull has the first puller's login, in a place where the mirror can read it."""
    setup, story = attempt.setup, attempt.story
    holder = "peer" if attempt.situation.at_peer else "mirrored"
    is_same = attempt.credentials == credentials_of(setup, story, holder, story.first_login)
    secrets = {attempt.pull.login, story.first_login}
    is_readable = secrets == {"right"} or (secrets == {"none"} and "k3s" in setup.platform)
    return is_same and is_readable and "right" in attempt.credentials


def _is_hidden_by_settings(attempt, fault, *, is_slow):
    """Whether the manual excludes an outage because a redirect would lose the registry's settings."""
    story = attempt.story
    has_headers = story.has_headers or attempt.setup.header == "Authorization"
    if not attempt.is_old and not fault.depends_on_login:
        return False  # The direct test has every setting.
    if has_headers and story.hosts_file in {"kubespray", "MicroK8s"}:
        return True
    if not (story.has_settings or has_headers) or fault.response in {429, *FIREWALL_FAULTS, *DNS_FAULTS}:
        return False
    if fault.response == "no backend":
        return has_headers
    if fault.response == "closed" or (has_headers and fault.step == "token"):
        return True
    if attempt.is_old and (story.cache == "dead" or attempt.setup.header == "User-Agent"):
        return True
    is_plain_error = isinstance(fault.response, int) and fault.step != "token" and not is_slow
    return story.cache != "none" and not is_plain_error


_NAMED = ("name", "IPv6 name", "Docker Hub")


def _cover(attempt):
    is_due = attempt.retry >= LAST_RETRY or _is_proved(attempt)
    if is_due and cover_promised_by(attempt) is not None and not attempt.mirrored.image:
        yield Difference("no outage cover", attempt.mirrored.error)


def _download_cover(attempt):
    """If the mirror can redirect, a rate limit on downloads fails no attempt, however slow the check is."""
    story, situation = attempt.story, attempt.situation
    faults = [one for one in attempt.pull.faults if (one.response, one.step) != ("slow", "check")]
    is_limited = faults == [Fault(429, "manifest")] and attempt.mirrored.is_resolved
    is_visible = not (attempt.are_probes_blocked or attempt.are_probes_inconclusive)
    has_one_host = not story.caches and story.hosts_file in {"none", "server", "k3s", "GKE"}
    can_redirect = has_one_host and not story.has_settings and attempt.setup.header in {"none", "X-Team"}
    is_held = situation.mirror == "up" and situation.at_peer == situation.current
    if (
        is_limited
        and can_redirect
        and not attempt.forbids_redirect
        and (attempt.setup.policy != "public" or (story.admits_guests and is_visible))
        and is_held
        and not (situation.has_failed_before or attempt.mirrored.image)
    ):
        yield Difference("no outage cover", attempt.mirrored.error)


def _is_proved(attempt):
    """Whether an earlier pod's proof serves this one. Each repository needs its own unless the host fails."""
    faults = attempt.pull.faults
    is_general = all(fault.is_outage and fault.step == "all" and not fault.repository for fault in faults)
    return attempt.situation.is_proved and is_general


def _prompt_cover(attempt):
    """The mirror's waits are bounded, so on a slow machine the cover can take another retry."""
    if attempt.retry == cover_promised_by(attempt) != LAST_RETRY and not attempt.mirrored.image:
        yield Difference("late outage cover", attempt.mirrored.error)


def _findings(attempt):
    for check, summary in attempt.findings:
        if (check == "registry" or check in _NODE_CHECKS) and not _is_true(attempt, check, summary):
            yield Difference("false finding", f"{check}: {summary}")


def _is_true(attempt, check, summary):
    situation = attempt.situation
    if check != "registry":
        return situation.mirror != "up" and check in {"pause", "hosts-read", "hosts-written"}
    is_failing = bool(attempt.plain.error) or any(one.spares == "nothing" for one in attempt.pull.faults)
    if "considered down" in summary:
        # A finding may be out of date if it says how old it is.
        return is_failing or (
            situation.has_failed_before and " ago" in summary and not attempt.mirrored.is_resolved
        )
    if "but the mirror's probes do not" in summary:
        # With this header, containerd needs no token, but probes do.
        lacks_token = attempt.setup.header == "Authorization" and situation.has_failed_before
        return attempt.are_probes_blocked or lacks_token
    is_hidden = attempt.are_probes_blocked or attempt.are_probes_inconclusive
    return is_failing or situation.has_failed_before or is_hidden


def _time(attempt):
    plain, mirrored = attempt.plain, attempt.mirrored
    if mirrored.seconds > _time_limit(attempt):
        kind = "waits for proof again" if _is_proved(attempt) and attempt.is_covered else "late"
        yield Difference(kind, f"{mirrored.seconds:.1f} s, with no mirror {plain.seconds:.1f} s")


def _time_limit(attempt):
    """Only the first pod waits for the proof of an outage, however long a pull with no mirror waits."""
    has_timeouts = any(fault.response in LONG_FAULTS for fault in attempt.lasting_faults)
    if _is_proved(attempt) and attempt.is_covered and has_timeouts:
        return ALLOWANCE
    if _is_dialling(attempt) and attempt.mirrored.error:
        return max(attempt.mirrored.seconds, ALLOWANCE)
    return 2 * attempt.plain.seconds + ALLOWANCE


def _all_requests(tally):
    plain, mirrored = tally.plain.requests, tally.mirrored.requests
    if len(mirrored) > 2 * len(plain):
        senders = dict(Counter(one.sender for one in mirrored))
        yield Difference("more requests in all", f"{len(mirrored)} {senders}, with no mirror {len(plain)}")


def _failed_pulls(tally):
    plain, mirrored = tally.plain.failed_pulls, tally.mirrored.failed_pulls
    if mirrored > plain:
        yield Difference("more failed pulls", f"{mirrored} in containerd's log, with no mirror {plain}")


def _queue_time(tally):
    """A queue waits for evidence once. The time of a large image depends on its peer."""
    if tally.phase.has_large_image or not tally.attempts:
        return
    total = max if tally.phase.at_once else sum
    limit = total(map(_time_limit, tally.attempts)) + EVIDENCE
    limit += SHARE_OF_NODE * len(tally.attempts) * tally.phase.at_once
    if (seconds := total(one.mirrored.seconds for one in tally.attempts)) > limit:
        yield Difference("slow queue", f"{seconds:.1f} s, and {limit:.1f} s are allowed")
