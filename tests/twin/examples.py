"""Faults that pulls have had, and outages that the manual promises to cover, as fixed scenarios."""

from twin.scenario import Change, Fault, Move, Pull, Scenario, Setup, Story


def _failing(*faults, **pull):
    return (Pull(faults=faults, **pull),)


_REFUSALS = (Pull(login="none"), Pull(login="wrong"), Pull(login="none", by_digest=True), Pull())

mistakes = Scenario(
    (
        Story(_REFUSALS, access="private", is_held=False),
        Story(_REFUSALS, access="Basic"),
        Story(trust="expired", is_held=False),
        Story(
            tuple(
                Pull(faults=(fault,), by_digest=by_digest)
                for fault in (
                    *(Fault(response) for response in (403, 404, 429, 503, "refused", "no such host")),
                    Fault(502, "token"),
                    Fault(429, "manifest"),
                    *(Fault(status, "blobs") for status in (403, 404, 503)),
                )
                for by_digest in (False, True)
            ),
            access="private",
            is_held=False,
        ),
        Story(_failing(Fault(403, "layers", delay=2.0)), layers=15, is_held=False),
        Story((Change("tag moves"), *_failing(Fault(503, is_once=True)))),
        Story((Pull(), Pull(login="none")), access="private", hosts_file="server", needs_header=True),
    )
)

decoys = Scenario(
    (
        Story((Pull(is_of_decoy=True), Pull()), access="private"),
        Story((Pull(is_of_decoy=True), Pull()), access="private", has_index=True, has_cdn=True),
    )
)

blocked_images = Scenario(
    tuple(
        Story(_failing(Fault(status, "platform"), is_retried=True), has_index=True, **more)
        for status, more in [
            (412, {"access": "public", "error_body": "JSON"}),
            (403, {"access": "private"}),
            (412, {"access": "public", "trust": "ca", "hosts_file": "server"}),
        ]
    )
)

latest_word = Scenario(
    (
        Story((Change("tag moves"), *_failing(Fault("refused")), *_failing(Fault(503))), access="public"),
        Story(_failing(Fault("refused"), is_retried=True), access="public"),
        Story(
            (*_failing(Fault(412, "platform"), is_retried=True), *_failing(Fault(503), is_retried=True)),
            access="public",
            has_index=True,
        ),
    )
)
"""The peer keeps its route, so only the current image has cover. A block outlasts the registry."""

lost_storage = Scenario(
    tuple(
        Story(_failing(Fault(status, "digests"), is_retried=True), has_index=True, access=access)
        for status, access in [(502, "public"), (503, "open")]
    )
)


def _docker_hub(*steps, setup=Setup(), access="public", **caches):  # noqa: B008 - immutable
    story = Story(steps, name="Docker Hub", hosts_file="server", access=access, has_index=True, **caches)
    return Scenario((story,), setup)


cache_before_docker_hub = _docker_hub(Pull(), Pull(), cache="empty", access="private")
public_cache_before_docker_hub = _docker_hub(
    Pull(), Pull(by_digest=True), cache="empty", is_cache_public=True, access="private"
)
blocked_tag_beside_docker_hub = _docker_hub(
    Pull(), Pull(is_of_blocked_tag=True, has_neighbour=True), cache="own"
)
blocked_tag_hidden_from_guests = _docker_hub(Pull(is_of_blocked_tag=True), Pull(), cache="hiding")
silent_second_cache = _docker_hub(Pull(), Pull(), cache="full", second_cache="silent")
cache_behind_a_proxy = _docker_hub(Pull(), Pull(), Pull(), cache="full", setup=Setup(proxy="required"))

busy_registry = Scenario(
    tuple(
        Story(_failing(Fault(429, "manifest"), Fault("slow", "check", delay=1.5)), access=access)
        for access in ("public", "private")
    )
)

refusal_and_then_a_rate_limit = Scenario(
    (Story(tuple(Pull("none", faults=(Fault(status),), is_retried=True) for status in (403, 429))),)
)
"""After the 403, the repository no longer counts as public, so the 429 has no cover."""

_BAD_LAYERS = (
    Story(_failing(Fault("slow", "layers", delay=1.0), Fault(404, "last layer")), layers=10, is_held=False),
    Story(_failing(Fault(404, "layers", delay=2.0)), layers=15, is_held=False),
)
one_download, ten_downloads, unlimited_downloads = (
    Scenario(_BAD_LAYERS, Setup(downloads=slots)) for slots in (1, 10, 0)
)
six_downloads_in_the_transfer_service = Scenario(_BAD_LAYERS, Setup(transfer_downloads=6))

schemes = Scenario(
    tuple(
        Story(name=name, speaks=speaks, access="Basic")
        for name, speaks in [
            ("name:80", "both"),
            ("localhost", "both"),
            ("localhost:port", "TLS"),
            ("localhost:port", "HTTP"),
            ("127.0.0.1:port", "both"),
        ]
    )
)

authorization_header = Scenario(
    (Story((Pull(login="none"),), access="members", is_held=False),), Setup(header="Authorization")
)

lost_route = Scenario(
    tuple(Story(_failing(Fault(response), is_retried=True)) for response in (404, "no route"))
)

_IN_AN_OUTAGE = tuple(Pull(login, faults=(Fault(503),), is_retried=True) for login in ("none", "wrong"))

own_logins = Scenario(
    tuple(
        Story(
            _IN_AN_OUTAGE,
            access="private",
            hosts_file="k3s",
            peer_login=peer,
            first_login=secret,
            twins_login=twins,
        )
        for peer, secret, twins in [
            ("right", "none", "none"),
            ("right", "none", "wrong"),
            ("right", "none", "right"),
            ("header", "none", "wrong header"),
            ("header", "wrong", "none"),
        ]
    ),
    Setup("k3s", policy="login"),
)

expired_secret = Scenario(
    tuple(
        Story(
            (Pull("wrong", is_retried=True), *_failing(Fault(503, "authorized"), login="none")),
            access=access,
            twins_login="right",
        )
        for access in ("private", "members")
    ),
    Setup("k3s"),
)
"""The mirror tests containerd's own login, because it cannot see that the pod has a secret."""

wrong_own_login = Scenario(
    (
        Story(
            (
                Pull("none", is_retried=True),
                *_failing(Fault(503, "authorized"), login="none", is_retried=True),
            ),
            access="private",
            twins_login="wrong",
        ),
    ),
    Setup("k3s"),
)
"""The token service refuses containerd's login, before and during an outage that only probes get to see."""

own_user_agent = Scenario((Story(_REFUSALS, access="private"),), Setup(header="User-Agent"))

outages = Scenario(
    (
        Story(_failing(Fault(503)), name="Docker Hub", access="public", hosts_file="kubespray"),
        Story(_failing(Fault("web page")), access="private", streams_pages=True),
        Story(_failing(Fault(503, delay=0.8)), access="private"),
        Story(_failing(Fault(503, "token")), access="private", trust="ca.crt"),
        Story(_failing(Fault(500)), trust="ca", hosts_file="k3s"),
        Story(_failing(Fault(503)), quirk="no HEAD"),
        Story(_failing(Fault(503)), name="name:port", speaks="HTTP", hosts_file="Talos"),
        Story(_failing(Fault("refused")), hosts_file="server", cache="empty", trust="ca"),
    )
)

_WITH_EACH_LOGIN = tuple(Pull(login, faults=(Fault("refused"),)) for login in ("none", "wrong", "right"))

private_images = Scenario(
    (
        Story(_WITH_EACH_LOGIN, access="private"),
        Story(_WITH_EACH_LOGIN, access="Basic", trust="node's store"),
        Story(_WITH_EACH_LOGIN, access="public", hosts_file="server", needs_header=True),
        Story(_WITH_EACH_LOGIN, access="public", name="Docker Hub"),
        Story(
            _failing(Fault(503, "token", is_for_guests=True), login="none", is_retried=True), access="private"
        ),
    )
)

outages_with_more_hosts = Scenario(
    tuple(
        Story(_failing(Fault(response)), hosts_file=hosts_file, cache=cache, trust=trust)
        for response in (500, "refused")
        for hosts_file, cache in [("Talos", "none"), ("server", "dead")]
        for trust in ("public", "ca")
    )
)

outages_with_odd_hosts_files = Scenario(
    tuple(
        Story(_failing(Fault(response)), hosts_file=hosts_file)
        for response in (503, "refused")
        for hosts_file in ("unknown keys", "wildcard")
    )
)

moved_registries = Scenario(
    tuple(
        Story(
            (Move(old_address), Pull(login="none"), Change("tag moves"), Pull()),
            access="private",
            in_etc_hosts=True,
            **more,
        )
        for old_address, more in [
            ("dropped", {"latency": 0.3}),
            ("dropped", {"hosts_file": "server", "needs_header": True}),
            ("no backend", {"trust": "ca.crt"}),
            ("dropped", {"name": "Docker Hub", "hosts_file": "MicroK8s"}),
            (503, {"hosts_file": "server", "cache": "empty"}),
        ]
    )
)

_AFTER_A_MOVE = (Change("tag moves"), Pull(is_retried=True))

private_addresses = Scenario(
    (
        Story((Move("refused"), *_AFTER_A_MOVE), network="private", access="public", in_etc_hosts=True),
        Story(
            (*_REFUSALS, *_failing(Fault(404, "layers"))), network="private", access="private", is_held=False
        ),
        Story(_failing(Fault(503)), network="private", access="public"),
        Story(
            _failing(Fault(500, "token")), network="private", access="public", trust="ca", hosts_file="k3s"
        ),
        Story((Pull(by_digest=True),), name="Docker Hub", access="public"),
        Story(access="public", token_network="loopback"),  # noqa: S106 - no secret
        Story(access="public", token_network="private"),  # noqa: S106 - no secret
    )
)
"""What containerd's destination policy changes."""


def _behind_a_gateway(spares, *changes, **story):
    """The tag moves, and a gateway begins to fail the requests that lack what the pods' requests have."""
    pulls = _failing(Fault(503, spares=spares)) + _failing(Fault(503, spares=spares), Fault(404))
    return Story(
        (*changes, Change("tag moves"), *pulls), **{"access": "public", "network": "private"} | story
    )


header_in_a_drop_in = Scenario(
    (_behind_a_gateway("header"), _behind_a_gateway("header", hosts_file="server", trust="ca")),
    Setup(header="X-Team", is_header_in_drop_in=True),
)
header_that_has_left_the_file = Scenario(
    (_behind_a_gateway("header", Change("headers leave config.toml"), Change("mirror restarts")),),
    Setup(header="X-Team"),
)
gateway_for_an_address_or_a_certificate = Scenario(
    (
        _behind_a_gateway("address"),
        _behind_a_gateway("certificate", hosts_file="server", has_certificate=True),
    ),
    Setup(proxy="optional"),
)
gateway_for_a_login = Scenario(
    (
        Story(
            (Change("tag moves"), *_failing(Fault(503, "token", is_for_guests=True), login="none")),
            access="public",
            twins_login="right",
        ),
    )
)

moved_token_service = Scenario(
    tuple(
        Story(
            (Move(old_address, "token"), *_AFTER_A_MOVE, Pull("wrong", is_retried=True)),
            access="public",
            in_etc_hosts=True,
            hosts_file="server",
            trust="ca",
        )
        for old_address in (503, "web page")
    )
)

moved_behind_an_empty_cache = Scenario(
    tuple(
        Story(
            (Move(old_address), Pull(login="none", is_retried=True)),
            access="private",
            in_etc_hosts=True,
            hosts_file="server",
            cache=cache,
            trust="ca",
            latency=0.3,
        )
        for old_address, cache in [
            ("refused", "empty"),
            ("dropped", "empty"),
            (503, "empty"),
            (503, "slow to miss"),
        ]
    )
)

transient_error_after_a_move = Scenario(
    (
        Story(
            (Move("refused"), *_failing(Fault(502, "token", is_once=True), login="none")),
            access="private",
            in_etc_hosts=True,
        ),
    )
)

unused_token_service = Scenario(
    (
        Story(
            (*_failing(Fault("web page")), Change("tag moves"), *_failing(Fault("web page", "token"))),
            access="private",
        ),
    ),
    Setup(header="Authorization"),
)

moved_registry_returns = Scenario(
    (
        Story(
            (
                Move("refused"),
                Pull(faults=(Fault("refused"),)),
                Pull(login="none"),
            ),
            access="private",
            in_etc_hosts=True,
        ),
    )
)

moved_behind_a_failing_cache = Scenario(
    tuple(
        Story(
            (Move(fault), Pull("none", faults=(Fault(fault, host="cache"),))),
            access="private",
            in_etc_hosts=True,
            hosts_file="server",
            cache="empty",
            trust=trust,
        )
        for fault in ("refused", "dropped")
        for trust in ("public", "ca")
    )
)

lookup_timeout_on_k3s = Scenario(
    (Story((Pull(), *_failing(Fault("DNS timeout"))), access="private"),), Setup("k3s")
)

web_page_for_a_digest = Scenario(
    (Story(_failing(Fault("web page", "authorized"), login="none", by_digest=True), access="private"),)
)

web_page_for_a_digest_on_the_node = Scenario(
    (
        Story(
            (Pull(keeps_image=True), *_failing(Fault("web page", "authorized"), by_digest=True)),
            access="private",
        ),
    )
)

distant_cache_before_a_wrong_default = Scenario(
    (Story(name="localhost:80", access="private", hosts_file="Talos", cache="full", latency=0.6),),
    Setup("talos"),
)

long_waits = Scenario(
    (
        Story(hosts_file="server", cache="slow to miss", is_held=False),
        Story(_failing(Fault(429, "token")), name="Docker Hub", access="public", hosts_file="MicroK8s"),
        Story(_failing(Fault("closed", delay=0.8))),
        Story(_failing(Fault("dropped")), access="private"),
        Story(_failing(Fault("DNS timeout")), access="public"),
        Story(_failing(Fault("silent")), access="private"),
        Story((Change("loopback dropped"), Pull(), Pull())),
    )
)
