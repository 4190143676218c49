"""A kubectl program for a cluster that the JSON file in $FAKE_CLUSTER describes. `exec` runs on this machine.

Its messages imitate kubectl's. tests/kube/test_plugin.py has the same cases on a real cluster.
"""

# ruff: noqa: PTH123 - importing pathlib would slow down each of its hundreds of runs

import json
import os
import signal
import sys


def forbid(cluster, verb, resource, namespace):
    allowed = cluster.get("rights")
    if allowed is not None and not any(
        [one, namespace] in allowed for one in (resource, f"{verb} {resource}")
    ):
        where = f'in the namespace "{namespace}"' if namespace else "at the cluster scope"
        sys.exit(
            f'Error from server (Forbidden): {resource} is forbidden: User "ada" cannot {verb} resource '
            f'"{resource}" in API group "" {where}'
        )


def field(one, path):
    for key in path.split("."):
        one = one.get(key, {})
    return one


def get(cluster, flags, kind, names):
    namespace, resource = flags.get("namespace", ""), kind.removesuffix("s") + "s"
    forbid(cluster, "get" if names else "list", resource, namespace)
    found = [one for one in cluster.get(resource, []) if namespace in {"", one["metadata"].get("namespace")}]
    if "selector" in flags:
        key, _, value = flags["selector"].partition("=")
        if "(" in key:
            sys.exit(f"error: unable to parse requirement: found '(' in {key}")
        found = [one for one in found if one["metadata"].get("labels", {}).get(key) == value]
    if "field-selector" in flags:
        path, _, value = flags["field-selector"].partition("=")
        found = [one for one in found if field(one, path) == value]
    if names:
        return "".join(json.dumps(one) for one in found if one["metadata"]["name"] in names)
    if flags["output"] == "name":
        return "\n".join(f"{kind}/{one['metadata']['name']}" for one in found)
    return json.dumps({"items": found})


def get_page(cluster, path):
    from urllib.parse import parse_qsl

    resource, _, query = path.removeprefix("/api/v1").partition("?")
    namespace, query = resource.removesuffix("/pods").rpartition("/")[2], dict(parse_qsl(query))
    flags = {"namespace": namespace, "selector": query["labelSelector"], "output": "json"}
    pods, limit = json.loads(get(cluster, flags, "pods", []))["items"], int(query["limit"])
    return json.dumps({"items": pods[:limit], "metadata": {"continue": "more" if pods[limit:] else ""}})


def get_raw(cluster, path):
    """`kubelets` has each node's responses by path. Other nodes have the usual thresholds."""
    if "/pods?" in path:
        return get_page(cluster, path)
    if path.startswith("/apis/") and path.removeprefix("/apis/") not in cluster.get("apis", []):
        sys.exit("Error from server (NotFound): the server could not find the requested resource")
    node, is_proxied, rest = path.removeprefix("/api/v1/nodes/").partition("/proxy/")
    if not is_proxied:
        return "{}"
    forbid(cluster, "get", "nodes/proxy", "")
    usual = {"configz": {"kubeletconfig": {"evictionHard": {"imagefs.available": "15%"}}}}
    if rest not in (responses := cluster.get("kubelets", {}).get(node, usual)):
        sys.exit("Error from server (ServiceUnavailable): error trying to reach service: no route to host")
    return json.dumps(responses[rest])


def execute(cluster, flags, pod, argv):
    forbid(cluster, "create", "pods/exec", flags["namespace"])
    if pod in cluster.get("unreachable", []):
        sys.exit(
            "Error from server: error dialing backend: dial tcp 10.0.0.1:10250: connect: no route to host"
        )
    # Like a container, the command gets neither the laptop's signals nor its environment.
    environment = cluster["environment"] | {"POD": pod} | cluster.get("pod_environments", {}).get(pod, {})
    if (pid := os.fork()) == 0:
        os.setsid()
        with open(f"{cluster['pid_file']}.{os.getpid()}", "w") as file:
            file.write(str(os.getpid()))
        os.replace(file.name, cluster["pid_file"])  # noqa: PTH105
        os.execve(sys.executable, [sys.executable, *argv[1:]], environment)  # noqa: S606
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    if code := code if code >= 0 else 128 - code:
        os.write(2, f"command terminated with exit code {code}\n".encode())
    sys.exit(code)


def apply_kuberc(kuberc, verb, flags):
    if kuberc.get("credentialPluginPolicy") == "DenyAll":
        sys.exit('Unable to connect to the server: getting credentials: plugin "login" not allowed')
    return kuberc.get(verb, {}) | flags


def authenticate(user, flags):
    """Run the credential plugin. The server accepts the token `valid`."""
    import subprocess

    if "kubeconfig" in flags:
        with open(flags["kubeconfig"]) as file:
            user = json.load(file)["users"][0]["user"]
    if not user:
        os.write(1, b"Please enter Username: ")
        sys.stdin.readline()
        sys.exit("error: EOF")
    plugin = user["exec"]
    done = subprocess.run([plugin["command"], *plugin["args"]], stdout=subprocess.PIPE, check=False)
    if done.returncode or b'"token": "valid"' not in done.stdout:
        sys.exit("error: You must be logged in to the server (Unauthorized)")


def needs_process(cluster, arguments):
    """Return whether a call uses its own streams, signals or environment."""
    return "exec" in arguments or any(fact in cluster for fact in ("kuberc", "user", "says_and_waits"))


def respond(cluster, arguments):
    """Return the standard output, or exit with an error."""
    end = arguments.index("--") if "--" in arguments else len(arguments)
    own, rest = arguments[:end], arguments[end + 1 :]
    flags = dict(one[2:].partition("=")[::2] for one in own if one.startswith("--"))
    verb, subject, *_ = [*(one for one in own if not one.startswith("--")), ""]
    if subject == "get-contexts":
        return "prod\nstaging"
    context = flags["context"] or "prod"
    if context not in {"prod", "staging"}:
        sys.exit(f"error: cannot locate context {context}")
    if verb == "config":
        contexts = [{"name": context, "context": cluster.get("context", {})}]
        server = {"server": f"https://{context}.test:6443{cluster.get('server_path', '')}"}
        users = [{"name": "ada", "user": cluster.get("user", {})}]
        return json.dumps({"contexts": contexts, "clusters": [{"cluster": server}], "users": users})
    if "kuberc" in cluster and os.environ.get("KUBERC") != "off":
        flags = apply_kuberc(cluster["kuberc"], verb, flags)
    if "user" in cluster:
        authenticate(cluster["user"], flags)
    if verb == "version":
        return ""
    if "says_and_waits" in cluster:
        os.write(2, f"{cluster['says_and_waits']}\n".encode())
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        signal.pause()
    if context == "staging":
        sys.exit(
            'E1229 02:00:00.000000 1 memcache.go:265] "Unhandled Error"\nThe connection to the server '
            "staging.test:6443 was refused - did you specify the right host or port?"
        )
    if "raw" in flags:
        return get_raw(cluster, flags["raw"])
    return get(cluster, flags, subject, rest) if verb == "get" else execute(cluster, flags, subject, rest)


if __name__ == "__main__":
    with open(os.environ["FAKE_CLUSTER"]) as description:
        sys.stdout.write(respond(json.load(description), sys.argv[1:]))
