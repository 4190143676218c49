"""A rule for `lab.front` that refuses pulls with the statuses and headers of Harbor 2.15."""

import json
from dataclasses import dataclass

VULNERABLE = 'image with 3 vulnerabilities cannot be pulled: the policy forbids severity "High"'
NO_DATABASE = "failed to connect to `host=db user=postgres`: dial tcp 10.0.0.9:5432: connection refused"
NOT_CACHED = "artifact hub/app not found"

LOGIN = ("robot$nodes", "secret")


def _error(status, code, message, headers=()):
    body = json.dumps({"errors": [{"code": code, "message": message}]}).encode()
    return status, {"Content-Type": "application/json", **dict(headers)}, body


def _unauthorized(message, challenge=""):
    headers = {"WWW-Authenticate": challenge, "Docker-Distribution-Api-Version": "registry/2.0"}
    return _error(401, "UNAUTHORIZED", message, headers)


REFUSALS = {
    "blocked": _error(412, "PROJECTPOLICYVIOLATION", VULNERABLE),
    "forbidden": _error(403, "DENIED", VULNERABLE),  # as other registries block an image
    "not cached": _error(404, "NOT_FOUND", NOT_CACHED),
    "no project": _unauthorized("project hub not found"),
    "no database": _unauthorized(NO_DATABASE),
}


@dataclass
class Harbor:
    refusal: str = ""
    """The key in `REFUSALS` of the response to manifest requests."""

    only: str = ""
    """If set, only the manifest with this digest is refused."""

    is_private: bool = False

    def __call__(self, request):
        authorization = request.headers.get("Authorization")
        if request.path == "/service/token":
            token = {"token": "robot" if authorization else "guest"}
            return 200, {"Content-Type": "application/json"}, json.dumps(token).encode()
        if authorization is None:
            realm = f"http://{request.headers['Host']}/service/token"
            return _unauthorized("unauthorized", f'Bearer realm="{realm}",service="harbor-registry"')
        knows_project = self.refusal not in {"no project", "no database"}
        if self.is_private and knows_project and authorization == "Bearer guest":
            return _unauthorized("no access to the repository", 'Basic realm="harbor"')
        if request.is_manifest and request.path.endswith(self.only):
            return REFUSALS.get(self.refusal)
        return None
