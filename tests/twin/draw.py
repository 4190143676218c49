"""Turns a seed into a scenario. The dimensions are independent, so that they meet in unplanned ways.

An even seed draws single pulls that meet any fault. An odd seed draws outages, most of them with a queue.
"""

import random
from dataclasses import replace

from twin.oracle import CHECK_INTERVAL
from twin.places import NAMES, SINGLE_NAMES
from twin.scenario import (
    LONG_FAULTS,
    NETWORK_FAULTS,
    SERVER_ERRORS,
    STATUSES,
    Change,
    Fault,
    Move,
    Phase,
    Pod,
    Pull,
    Queue,
    Scenario,
    Setup,
    Story,
)
from twin.wording import ERROR_BODIES

STORIES, QUICK_STORIES = 8, 4
OUTAGE_STORIES, QUICK_OUTAGE_STORIES = 3, 2

BLOCKED_CHANCE = 0.4
"""The share of the stories that end with a registry that refuses only the download of a manifest."""

LOST_STORAGE_CHANCE = 0.3
BUSY_CHANCE = 0.4

_SLOW_CHECK = Fault("slow", "check", delay=1.5)

PLATFORMS = ("aks", "eks", "k0s", "k3s", "kubeadm", "microk8s", "rke2", "talos", "unit", "unit-k3s")
_CHANGES = {
    "tag moves": 8,
    "a host moves": 12,
    "hosts.toml is written again": 2,
    "hosts.toml follows its folder": 2,
    "certs.d is created again": 2,
    "containerd restarts": 1,
    "mirror restarts": 1,
    "mirror dies": 1,
    "pause": 1,
    "loopback dropped": 1,
}
_GATEWAYS = {"X-Team": "header", "optional": "address"}
"""By a node's header or proxy, what lets its pods through a gateway that fails its probes."""

_OLD_ADDRESSES = {
    "refused": 3,
    "dropped": 3,
    503: 2,
    "web page": 2,
    "closed": 1,
    "no backend": 1,
    "silent": 1,
}


def draw(seed, *, is_quick=False, checks_logins=False):
    """Return a seed's scenario. A quick one is shorter, and waits for no timeout of containerd.

    With `checks_logins`, all images have the policy `login`, and the nodes' own logins may differ.
    """
    if seed % 2:
        dice, count = _OutageDice(seed, is_quick), QUICK_OUTAGE_STORIES if is_quick else OUTAGE_STORIES
    else:
        dice, count = _Dice(seed, is_quick), QUICK_STORIES if is_quick else STORIES
    setup, stories = dice.setup(), []
    for _ in range(count):
        story = dice.story(setup, taken={one.name for one in stories} & SINGLE_NAMES)
        stories.append(replace(story, steps=tuple(filter(_is_quick, story.steps))) if is_quick else story)
    if not seed % 2 and not any(one.name == "Docker Hub" for one in stories):
        stories.append(_HubDice(f"hub {seed}", is_quick).story())
    if not seed % 2 and (spares := _GATEWAYS.get(setup.header) or _GATEWAYS.get(setup.proxy)):
        stories.append(_behind_a_gateway(spares))
    if checks_logins:
        setup, stories = replace(setup, policy="login"), map(dice.with_own_logins, stories)
    return Scenario(tuple(stories), setup)


def _behind_a_gateway(spares):
    changes = ("headers leave config.toml", "mirror restarts", "tag moves")
    return Story((*map(Change, changes), Pull(faults=(Fault(spares=spares),))), access="public")


def _is_quick(step):
    match step:
        case Change():
            return step.what != "loopback dropped"
        case Move():
            return step.old_address != "silent"
        case Queue():
            return all(map(_is_quick, step.phases))
    return not any(fault.response in LONG_FAULTS for fault in step.faults)


class _Dice:
    def __init__(self, seed, is_quick):
        self._rng, self._is_quick = random.Random(seed), is_quick
        self._block_rng = random.Random(f"blocked {seed}")
        self._busy_rng = random.Random(f"busy {seed}")
        self._network_rng = random.Random(f"network {seed}")
        self._style_rng = random.Random(f"style {seed}")

    def _chance(self, probability):
        return self._rng.random() < probability

    def _pick(self, weights):
        return self._rng.choices(list(weights), list(weights.values()))[0]

    def setup(self):
        return Setup(
            platform=self._rng.choice(PLATFORMS),
            is_old_format=self._chance(0.25),
            discards_layers=self._chance(0.2),
            downloads=self._pick({3: 10, 1: 1, 6: 1, 10: 1, 0: 1}),
            transfer_downloads=self._pick({3: 12, 1: 1, 6: 1, 10: 1, 0: 1}),
            header=self._pick({"none": 14, "X-Team": 2, "Authorization": 3, "User-Agent": 1}),
            proxy=self._pick({"none": 8, "optional": 1, "required": 1}),
            policy=self._pick({"login": 3, "public": 4, "fallback": 3}),
        )

    def story(self, setup, taken):
        weights = dict.fromkeys(NAMES, 1) | {"name": 6, "name:port": 2, "Docker Hub": 3}
        name = self._pick({name: weight for name, weight in weights.items() if name not in taken})
        story = Story(
            name=name,
            access=self._pick({"open": 2, "public": 3, "private": 4, "members": 2, "Basic": 2}),
            quirk=self._pick({"none": 12, "no digest": 1, "no HEAD": 1, "redirects": 2}),
            twins_login=(own_login := "right" if self._chance(0.06) else "none"),
            peer_login=own_login,
            streams_pages=self._chance(0.5),
            error_body=self._pick(dict.fromkeys(ERROR_BODIES, 1) | {"misleading JSON": 2}),
            status_line=self._pick(
                {"standard": 5, "no phrase": 2, "no space": 1, "own phrase": 2, "misleading": 1}
            ),
            has_cdn=self._chance(0.3),
            in_etc_hosts=self._chance(0.5),
            latency=self._pick({0.0: 3, 0.3: 1}),
            layers=self._pick({1: 2, 2: 3, 4: 1, 8: 1, 15: 2}),
            has_index=self._chance(0.3),
            is_held=self._chance(0.6),
        )
        story = self._hub(story) if name == "Docker Hub" else self._own_registry(story)
        if story.hosts_file not in {"none", "kubespray", "MicroK8s"} and self._chance(0.45):
            caches = {"full": 2, "empty": 2, "slow to miss": 2, "dead": 1, "private": 1}
            story = replace(story, cache=self._pick(caches), cache_resolves=self._chance(0.75))
        # Without `server`, the containerd of k3s never contacts the registry. These containerds would.
        if "k3s" in setup.platform or setup.platform == "rke2":
            story = replace(story, hosts_file="k3s") if story.hosts_file == "Talos" else story
        elif story.hosts_file == "server":
            styles = ("server", "server", "unknown keys", "wildcard")
            story = replace(story, hosts_file=self._style_rng.choice(styles))
        return self._with_steps(story if name == "Docker Hub" else self._with_networks(story))

    def _with_networks(self, story):
        rng = self._network_rng
        # containerd's destination policy would keep every pull from a registry on loopback from its CDN.
        network = "public" if story.is_loopback else rng.choice(("public", "private"))
        (token_network,) = rng.choices(("same", "public", "private", "loopback"), (7, 1, 1, 1))
        return replace(story, network=network, token_network=token_network)

    def _with_steps(self, story):
        return replace(story, steps=tuple(self._steps(story)))

    def with_own_logins(self, story):
        takes_headers = story.hosts_file not in {"none", "kubespray", "MicroK8s"}
        peer = self._pick({"none": 1, "right": 4, "header": 4 * takes_headers})
        others = {"none": 4, "right": 1, "wrong": 2, "wrong header": peer == "header"}
        secrets = {"right": 1, "none": 4 * (peer != "none"), "wrong": 2 * (peer == "header")}
        return replace(
            story,
            peer_login=peer,
            twins_login=peer if self._chance(0.25) else self._pick(others),
            first_login=self._pick(secrets),
            twins_lack_header=story.needs_header and self._chance(0.5),
            is_held=True,
        )

    def _hub(self, story):
        styles = {"none": 3, "server": 1, "kubespray": 2, "MicroK8s": 2, "k3s": 1, "Talos": 1}
        access = self._pick({"public": 1, "private": 1})
        return replace(story, hosts_file=self._pick(styles), access=access)

    def _own_registry(self, story):
        style = self._pick({"none": 10, "server": 4, "k3s": 3, "Talos": 1, "GKE": 1})
        trusts = {"public": 12, "node's store": 2, "unknown": 0.5, "expired": 0.5}
        trusts |= {"ca.crt": 2} if style == "none" else {"ca": 6, "skip_verify": 2}
        # A name alone means TLS, except on loopback.
        may_be_plain = story.is_loopback or style not in {"none", "GKE"}
        return replace(
            story,
            hosts_file=style,
            trust=self._pick(trusts),
            speaks=self._pick({"TLS": 5, "both": 3, "HTTP": 2 if may_be_plain else 0.2}),
            needs_header=style != "none" and self._chance(0.15),
        )

    def _steps(self, story):
        if story.is_held and self._busy_rng.random() < BUSY_CHANCE:
            yield Pull(faults=(Fault(429, "manifest"), *[_SLOW_CHECK] * (self._busy_rng.random() < 0.7)))
        for _ in range(self._rng.randint(4, 10)):
            changes = [self._change(story) for _ in range(self._pick({0: 15, 1: 4, 2: 1}))]
            yield from changes
            # A fault would hide what a change does.
            faults = self._pick({0: 20 if changes else 8, 1: 10, 2: 1})
            yield Pull(
                login=self._pick({"right": 6, "none": 3, "wrong": 1}),
                by_digest=self._chance(0.2),
                faults=tuple(self._fault(story) for _ in range(faults)),
                is_retried=self._chance(0.1),
                keeps_image=self._chance(0.1),
            )
        if self._block_rng.random() < BLOCKED_CHANCE:
            status = self._block_rng.choice((403, 412))
            hosts = ["registry"] if story.cache == "none" else ["registry", "cache"]
            faults = tuple(Fault(status, "platform", host) for host in hosts)
            yield Pull(faults=faults, is_retried=not self._is_quick)
        if not self._is_quick and self._block_rng.random() < LOST_STORAGE_CHANCE:
            yield Pull(faults=(Fault(self._block_rng.choice((502, 503)), "digests"),), is_retried=True)

    def _change(self, story):
        if (what := self._pick(_CHANGES)) != "a host moves":
            return Change(what)
        host = self._pick({"registry": 4, "token": 1, "cache": 2 * (story.cache != "none")})
        return Move(self._pick(_OLD_ADDRESSES), host)

    def _fault(self, story):
        host = "cache" if story.cache != "none" and self._chance(0.25) else "registry"
        response = self._pick(
            dict.fromkeys(STATUSES, 2)
            | {503: 5, 504: 1, 522: 1, "web page": 3, "notice": 1, "slow": 3, "closed": 2}
            | {"refused": 3, "no such host": 1.5, "no backend": 1}
            | dict.fromkeys(LONG_FAULTS, 0.8)
        )
        if response in NETWORK_FAULTS:
            return Fault(response, host=host)
        delays = {0.8: 2, 2.0: 2, 5.0: 0.5} if response == "slow" else {0.0: 5, 0.8: 1.5, 2.0: 1.5}
        steps = {"all": 7, "name": 3, "token": 2, "authorized": 1, "manifest": 2, "check": 1}
        return Fault(
            response,
            self._pick(steps | {"blobs": 2, "layers": 3, "layer": 1, "last layer": 2}),
            host,
            delay=self._pick(delays),
            is_once=self._chance(0.1),
        )


class _HubDice(_Dice):
    """Draws a healthy Docker Hub behind one or two caches. The node's setup may block the probes."""

    def story(self):
        kinds = {"full": 3, "own": 4, "hiding": 4, "private": 1, "empty": 2, "failing": 1, "dead": 1}
        first = self._pick(kinds if self._is_quick else kinds | {"slow to miss": 1})
        # If containerd asked a silent cache, each of its requests would wait for a timeout.
        second = self._pick({"none": 12, "silent": 30 * (first == "full")} | kinds)
        steps = [
            Pull(
                login=self._pick({"right": 4, "none": 1}),
                by_digest=self._chance(0.2),
                faults=(_SLOW_CHECK,) * self._chance(0.25),
            )
            for _ in range(2 if self._is_quick else 4)
        ]
        if second != "silent" and {first, second} & {"full", "own", "hiding", "private"}:
            steps += [Pull(is_of_blocked_tag=True, has_neighbour=one) for one in (False, True)]
        self._rng.shuffle(steps)
        return Story(
            tuple(steps),
            name="Docker Hub",
            access=self._pick({"public": 2, "private": 1}),
            hosts_file=self._pick({"server": 1, "k3s": 1}),
            cache=first,
            second_cache=second,
            has_index=self._chance(0.7),
            # A public cache has no images of its own, and so blocks none.
            is_cache_public=first in {"empty", "failing", "dead", "slow to miss"} and self._chance(0.7),
        )


class _OutageDice(_Dice):
    def _with_steps(self, story):
        story = replace(story, layers=min(story.layers, 2), is_held=True)
        if self._chance(0.5):  # Cover is promised, and a pod without its secret shows a false outage.
            story = replace(story, access="private", cache="none", needs_header=False, latency=0.0)
        return super()._with_steps(story)

    def _steps(self, story):
        if story.in_etc_hosts and self._chance(0.5):
            yield Move(self._pick(_OLD_ADDRESSES))
            delay = self._pick({0.0: 1, 0.8: 1, 3.0: 2, 5.0: 1})
            yield Pull("none", faults=(Fault(self._rng.choice(SERVER_ERRORS), delay=delay, is_once=True),))
        yield Queue(tuple(self._phases()))
        # What one fault has taught the mirror decides how it treats the next.
        if not self._is_quick and self._chance(0.4):
            first = Fault(self._pick({"notice": 3, "web page": 1, 403: 1, 404: 1, 503: 1}))
            for fault in (first, Fault(429, self._pick({"all": 1, "token": 1}))):
                yield Pull("none", faults=(fault,), is_retried=True)

    def _phases(self):
        """Yield the start of an outage, any changes and relapses, and its end."""
        images = self._pick({1: 1, 3: 3, 8: 2, 30: 0 if self._is_quick else 1})
        if self._chance(0.3):
            yield self._recovery(images)
        for _ in range(self._pick({1: 3, 2: 2, 3: 0 if self._is_quick else 1})):
            yield self._outage(images)
            if self._chance(0.2):
                yield self._outage(images)
            yield self._recovery(images)

    def _outage(self, images):
        fault, at_once = self._outage_fault(), self._chance(0.35)
        is_long = fault.response in LONG_FAULTS
        is_short = self._is_quick or fault.delay or (is_long and not at_once)
        count = self._pick({2: 1, 4: 2} if is_short else {2: 1, 5: 2, 12: 2, 30: 2})
        # With no cover, each pod would wait for containerd's timeouts.
        places = {"peer": 5, "node": 3, "nowhere": 0.3 if is_long else 2}
        pods = [self._pod(images, places) for _ in range(count)]
        if self._chance(0.6):  # The node has not seen the registry working lately.
            pods[0] = replace(pods[0], after=CHECK_INTERVAL + 0.5)
        if at_once and not self._is_quick and self._chance(0.4):
            pods = [Pod(at="slow peer", after=pods[0].after), replace(pods[0], after=6.0), *pods[1:4]]
        elif not self._is_quick and self._chance(0.4):  # the kubelet's retry, before the others' turn
            pods.insert(1, replace(pods[0], after=11.0))
        lasts_on = 0.0 if self._is_quick else self._pick({0.0: 16, 6.0: 3, 65.0: 1})
        return Phase(tuple(pods), (fault,), at_once, lasts_on)

    def _outage_fault(self):
        response = self._pick(
            dict.fromkeys(SERVER_ERRORS, 1)
            | {503: 5, 429: 1, "web page": 2, "notice": 1, "closed": 1}
            | {"refused": 2, "no such host": 1, "no backend": 1}
            | ({} if self._is_quick else {"dropped": 4, "silent": 1, "DNS timeout": 1})
        )
        if response in NETWORK_FAULTS:
            return Fault(response)
        step = self._pick({"all": 6, "check": 0.5, "name": 1.5, "token": 2, "authorized": 1})
        fault = Fault(response, step, delay=self._pick({0.0: 10, 0.8: 1, 2.0: 1}))
        scope = self._pick(
            {"host": 5, "repository": 2 * (step != "check"), "guests": 3 * fault.depends_on_login}
        )
        return replace(
            fault,
            repository=Pod().repository * (scope == "repository"),
            is_for_guests=scope == "guests",
            share=self._pick({1.0: 8, 0.5: 1, 0.1: 1})
            if isinstance(response, int) and response != 429
            else 1.0,
        )

    def _recovery(self, images):
        """The first pod comes within the time for which cover may last, or just after it."""
        first = Pod(login="none", after=self._pick({0.0: 3, 1.2: 3, 5.2: 1, 9.2: 1}))
        pods = (
            self._pod(images, {"peer": 2, "node": 2, "nowhere": 1}) for _ in range(self._rng.randint(0, 4))
        )
        delay = 0.0 if self._is_quick else self._pick({0.0: 8, 0.5: 2, 2.0: 1, 5.0: 0.5})
        return Phase((first, *pods), (Fault("slow", delay=delay),) * bool(delay), self._chance(0.3))

    def _pod(self, images, places):
        return Pod(
            self._rng.randrange(images),
            self._pick(places),
            self._pick({"right": 5, "none": 4, "wrong": 1}),
            by_digest=self._chance(0.15),
        )
