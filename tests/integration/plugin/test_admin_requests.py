"""Requests to a real mirror's admin socket, through one session."""

import os
import signal
from contextlib import closing

import pytest

from kubectl_spegel_gossip import limits
from kubectl_spegel_gossip.admin_requests import AdminRequests
from kubectl_spegel_gossip.earning import GRANT_ROUTE
from kubectl_spegel_gossip.session import SessionError
from kubectl_spegel_gossip.target import Target
from lab.process import wait_until

GRANT = {"image": "r.io/app@sha256:" + "0" * 64, "logins": "[]", "tries": "0"}


@pytest.fixture
def target(plugin):
    return Target()


@pytest.fixture
def requests(target):
    with closing(AdminRequests(target.kubectl, GRANT_ROUTE, step_of="cover")) as requests:
        yield requests


def process_for(cluster, requests, mirror):
    """Post a request, and return the process in the pod that has passed it on."""
    with pytest.raises(SessionError, match=rf"node {mirror.node} failed \(.*serves an image layout"):
        requests.post(mirror, **GRANT)
    return int((cluster.directory / "session.pid").read_text())


def test_consecutive_requests_to_one_mirror_share_a_session(cluster, target, requests):
    first, second = target.mirrors

    pids = [process_for(cluster, requests, mirror) for mirror in (first, first, first, second, second)]

    assert [pids.index(pid) for pid in pids] == [0, 0, 0, 3, 3]


def test_a_response_arrives_as_the_mirror_has_sent_it(target):
    with closing(AdminRequests(target.kubectl, "/resume", step_of="cover")) as requests:
        assert requests.post(target.mirrors[0])["paused"] is False


@pytest.mark.parametrize("is_idle", [True, False], ids=["idle", "killed"])
def test_a_session_that_has_ended_is_opened_again(cluster, target, requests, monkeypatch, is_idle):
    if is_idle:
        monkeypatch.setattr(limits, "RUN_TIMEOUT", 3)
    pid = process_for(cluster, requests, target.mirrors[0])
    if not is_idle:
        os.kill(pid, signal.SIGKILL)
    wait_until(lambda: requests._session.has_ended, what="the session to end")

    assert process_for(cluster, requests, target.mirrors[0]) != pid


def test_a_mirror_without_its_socket_is_named(cluster, target, requests, tmp_path):
    cluster.set(environment=cluster.describe()["environment"] | {"SPEGEL_GOSSIP_STATE_DIR": str(tmp_path)})

    with pytest.raises(SessionError, match=r"node n1 failed \(no response on .*admin\.sock: .*No such file"):
        requests.post(target.mirrors[0], **GRANT)
