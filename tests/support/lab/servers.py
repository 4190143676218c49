"""Real registry servers with private images, and the ways in which they fail behind their login.

Each one runs in its own namespace behind Traefik, which terminates TLS and logs every request.
"""

import json
import shutil
import signal
from contextlib import ExitStack, closing, contextmanager

from integration.net.wire.certificates import Authority
from lab.absent import not_run
from lab.containerd import TOOLS
from lab.process import CommandError, Process, run, wait_until
from lab.pushing import push
from lab.registry import HOST, HTPASSWD, PASSWORD, USER, Request, authorize
from lab.tokens import BASIC

FORMER_LOGIN = ("former", PASSWORD)
"""A second login, which `Server.revoked` suspends."""

_PORT, _NGINX_PORT = 5000, 5001

_UNPRIVILEGED = ("unshare", "--map-user=65534", "--map-group=65534")
"""Gitea and PostgreSQL refuse to run as root. This user owns root's files, but obeys their permissions."""


def _program(pattern, target):
    if not (found := sorted(TOOLS.glob(pattern))):
        not_run(f"there is no .tools/{pattern}: scripts/make {target}")
    return found[-1]


def _conda(name):
    return _program(f"gitea-*/bin/{name}", "gitea")


class Server:
    """Subclasses start their registry in `_start`. Each fault is a context manager."""

    _routed_port = _PORT

    def __init__(self, namespace, directory):
        self.namespace, self.directory = namespace, directory
        self.storage = directory / "storage"
        self.storage.mkdir(parents=True)
        self._tls = Authority(directory).issue("registry", namespace.address, hosts=(HOST,))
        self.authority = self._tls.authority
        self.hosts_file = self._write("hosts", f"127.0.0.1 localhost\n{namespace.address} {HOST}\n")
        self._htpasswd = self._write("htpasswd", HTPASSWD + HTPASSWD.replace(USER, FORMER_LOGIN[0], 1))
        self._stack = ExitStack()

    def __enter__(self):
        with self._stack:
            self._prepare()
            self._registry = self._start()
            self._start_traefik()
            self._stack = self._stack.pop_all()
        return self

    def __exit__(self, *_):
        self._stack.close()

    def push(self, image, repository):
        with closing(self._connect()) as connection:
            push(connection, image, f"{USER}/{repository}", "v1")
        return f"{HOST}/{USER}/{repository}:v1"

    def delete(self, image, repository):
        self._call("DELETE", f"/v2/{USER}/{repository}/manifests/{image.root.digest}")

    def requests_of(self, node):
        """Return the requests that a node has completed or abandoned."""
        rows = map(json.loads, (self.directory / "access.log").read_text().split("\n")[:-1])
        fields = ("ClientHost", "RequestMethod", "RequestPath", "DownstreamStatus", "DownstreamContentSize")
        return [
            Request(*(row[name] for name in fields), row["request_User-Agent"])
            for row in rows
            if row["ClientHost"] == node.address
        ]

    @contextmanager
    def unreadable_storage(self):
        self.storage.chmod(0)
        try:
            yield
        finally:
            self.storage.chmod(0o700)

    @contextmanager
    def stopped(self):
        self._registry.kill()
        try:
            yield
        finally:
            self._registry = self._start()

    @contextmanager
    def unreachable(self):
        self.namespace.reset(port=443)
        try:
            yield
        finally:
            self.namespace.heal()

    @contextmanager
    def dropped_route(self):
        self._route(is_routed=False)
        try:
            yield
        finally:
            self._route(is_routed=True)

    @contextmanager
    def revoked(self):
        both = self._htpasswd.read_text()
        with self.stopped():
            self._htpasswd.write_text(HTPASSWD)
        try:
            yield
        finally:
            with self.stopped():
                self._htpasswd.write_text(both)

    def _prepare(self):
        """Start what the registry needs."""

    def _start_traefik(self):
        (self.directory / "routes").mkdir()
        # Traefik listens and watches the directory before it has finished reading it. If the file came later,
        # the empty result of that first read could arrive last, and remove the route and the certificate.
        self._write_routes(is_routed=True)
        self._spawn(
            "traefik",
            _conda("traefik"),
            "--global.checkNewVersion=false",
            "--global.sendAnonymousUsage=false",
            "--entryPoints.https.address=:443",
            "--entryPoints.https.http.tls=true",
            "--entryPoints.plain.address=127.0.0.1:80",
            f"--providers.file.directory={self.directory / 'routes'}",
            "--providers.providersThrottleDuration=100ms",
            f"--accessLog.filePath={self.directory / 'access.log'}",
            "--accessLog.format=json",
            "--accessLog.fields.headers.names.User-Agent=keep",
            port=80,
        )
        self._wait_for_routes(is_routed=True)

    def _route(self, *, is_routed):
        self._write_routes(is_routed=is_routed)
        self._wait_for_routes(is_routed=is_routed)

    def _write_routes(self, *, is_routed):
        backend = {"loadBalancer": {"servers": [{"url": f"http://127.0.0.1:{self._routed_port}"}]}}
        routers = {"routers": {"registry": {"rule": "PathPrefix(`/`)", "service": "registry"}}}
        config = {
            "tls": {"certificates": [{"certFile": self._tls.certificate, "keyFile": self._tls.key}]},
            "http": {"services": {"registry": backend}} | (routers if is_routed else {}),
        }
        self._write_json("routes.new", config).rename(self.directory / "routes/routes.yml")

    def _wait_for_routes(self, *, is_routed):
        wait_until(
            lambda: (self.namespace.get("127.0.0.1", 80, "/v2/")[0] != 404) == is_routed,
            what="Traefik to load its routes",
            logs=[self.directory / "traefik.log"],
        )

    def _argv(self, *argv):
        environment = ("PATH=/usr/sbin:/usr/bin:/sbin:/bin", f"HOME={self.directory}", "USER=nobody")
        return self.namespace.argv("env", "-i", *environment, *map(str, argv))

    def _spawn(self, name, *argv, port):
        process = Process(self._argv(*argv), log=self.directory / f"{name}.log")
        self._stack.callback(process.kill)

        def is_listening():
            try:
                self.namespace.connect("127.0.0.1", port).close()
            except OSError:
                return False
            return True

        wait_until(is_listening, what=name, logs=[process.log], still_possible=process.is_running)
        return process

    def _connect(self):
        authorize(connection := self.namespace.http("127.0.0.1", _PORT), BASIC)
        return connection

    def _call(self, method, path, **body):
        with closing(self._connect()) as connection:
            connection.request(method, path, json.dumps(body), {"Content-Type": "application/json"})
            response = connection.getresponse()
            assert response.status < 300, (response.status, response.read())

    def _write(self, name, text):
        (self.directory / name).write_text(text)
        return self.directory / name

    def _write_json(self, name, document):
        return self._write(name, json.dumps(document, default=str, indent=1))


class Zot(Server):
    def _start(self):
        config = {
            "storage": {"rootDirectory": self.storage},
            "http": {
                "address": "127.0.0.1",
                "port": str(_PORT),
                "auth": {"htpasswd": {"path": self._htpasswd}},
            },
        }
        argv = (_program("zot-*/zot", "registries"), "serve", self._write_json("zot.json", config))
        return self._spawn("zot", *_UNPRIVILEGED, *argv, port=_PORT)


class Distribution(Server):
    def _access(self):
        return {"auth": {"htpasswd": {"realm": "lab", "path": self._htpasswd}}}

    def _start(self):
        config = self._access() | {
            "version": "0.1",
            "storage": {"filesystem": {"rootdirectory": self.storage}, "delete": {"enabled": True}},
            "http": {"addr": f"127.0.0.1:{_PORT}"},
        }
        program = _program("distribution-*/registry", "registries")
        argv = (*_UNPRIVILEGED, program, "serve", self._write_json("distribution.yml", config))
        return self._spawn("distribution", "OTEL_TRACES_EXPORTER=none", *argv, port=_PORT)


_NGINX = """\
daemon off;
master_process off;
pid nginx.pid;
error_log stderr;
events {{}}
http {{
  access_log off;
  server {{
    listen 127.0.0.1:{port};
    location /v2/ {{
      auth_basic lab;
      auth_basic_user_file htpasswd;
      add_header Docker-Distribution-Api-Version registry/2.0 always;
      proxy_pass http://127.0.0.1:{backend};
    }}
  }}
}}
"""


class BehindNginx(Distribution):
    """nginx checks the login, so it still challenges guests when the registry has stopped."""

    _routed_port = _NGINX_PORT

    def _access(self):
        return {}

    def _prepare(self):
        if not shutil.which("nginx"):
            not_run("nginx is not installed: scripts/make registries")
        config = self._write("nginx.conf", _NGINX.format(port=_NGINX_PORT, backend=_PORT))
        self._spawn("nginx", "nginx", "-p", self.directory, "-c", config, port=_NGINX_PORT)


_GITEA = """\
RUN_USER = nobody
[server]
HTTP_ADDR = 127.0.0.1
HTTP_PORT = {port}
ROOT_URL = https://{host}/
DISABLE_SSH = true
[database]
DB_TYPE = postgres
HOST = 127.0.0.1:5432
NAME = postgres
USER = nobody
[security]
INSTALL_LOCK = true
MIN_PASSWORD_LENGTH = 1
[service]
DEFAULT_USER_VISIBILITY = limited
[storage.packages]
PATH = {storage}
[cron.update_checker]
ENABLED = false
"""


class Gitea(Server):
    """Gitea with PostgreSQL. It gives tokens to guests too, but only its users may read the images."""

    @contextmanager
    def stopped_database(self):
        self._stop_database()
        try:
            yield
        finally:
            self._start_database()

    @contextmanager
    def locked_table(self):
        lock = "BEGIN; LOCK package_version; SELECT pg_sleep(600)"
        sleeper = "FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
        session = Process(self._sql(lock), log=self.directory / "lock.log")
        try:
            wait_until(lambda: run(*self._sql(f"SELECT 1 {sleeper}")), what="the lock", logs=[session.log])
            yield
        finally:
            run(*self._sql(f"SELECT pg_terminate_backend(pid) {sleeper}"))
            session.kill()

    @contextmanager
    def revoked(self):
        user, password = FORMER_LOGIN
        self._call("PATCH", f"/api/v1/admin/users/{user}", login_name=user, password=f"new-{password}")
        try:
            yield
        finally:
            self._call("PATCH", f"/api/v1/admin/users/{user}", login_name=user, password=password)

    def _prepare(self):
        run(*self._argv(*_UNPRIVILEGED, _conda("initdb"), "--no-sync", "-EUTF8", self.directory / "database"))
        self._start_database()
        self._write("app.ini", _GITEA.format(port=_PORT, host=HOST, storage=self.storage))
        run(*self._argv(*self._gitea("migrate")))
        for user in (USER, FORMER_LOGIN[0]):
            account = (f"--username={user}", f"--password={PASSWORD}", f"--email={user}@{HOST}", "--admin")
            run(
                *self._argv(*self._gitea("admin", "user", "create", *account, "--must-change-password=false"))
            )

    def _start(self):
        return self._spawn("gitea", *self._gitea("web"), port=_PORT)

    def _gitea(self, *arguments):
        places = (f"--work-path={self.directory}", f"--config={self.directory / 'app.ini'}")
        return (*_UNPRIVILEGED, _conda("gitea"), *places, *arguments)

    def _sql(self, statement):
        return self._argv(_conda("psql"), "-Atc", statement, "postgresql://nobody@127.0.0.1/postgres")

    def _start_database(self):
        def is_ready():
            try:
                return bool(run(*self._sql("SELECT 1")))
            except CommandError:
                return False

        flags = ("-D", self.directory / "database", "--fsync=off", "--unix_socket_directories=")
        self._database = self._spawn("postgres", *_UNPRIVILEGED, _conda("postgres"), *flags, port=5432)
        self._stack.callback(self._stop_database)  # SIGKILL would leave its shared memory behind.
        wait_until(is_ready, what="PostgreSQL", logs=[self._database.log])

    def _stop_database(self):
        self._database.signal(signal.SIGINT)
        self._database.wait()
