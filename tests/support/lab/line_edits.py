"""What provisioning scripts do to a hosts.toml, as shell commands that edit the file `$1`."""

import subprocess


def _through(command):
    """Such a script leaves a new file, with the default mode."""
    return f'{command} <"$1" >"$1.new"; mv "$1.new" "$1"'


def _ensure(pattern, line, *, after=""):
    """Ansible's `lineinfile` replaces the last match, or else inserts after the last anchor or at the end."""
    program = (
        "{ lines[NR] = $0 } $0 ~ pattern { found = NR } after && $0 ~ after { at = NR } END {"
        " if (!at) at = NR; if (found) lines[found] = line; else lines[at] = lines[at] RS line;"
        " for (i = 1; i <= NR; i++) print lines[i] }"
    )
    return _through(f"awk -v pattern='{pattern}' -v line='{line}' -v after='{after}' '{program}'")


_SED_SCRIPTS = [
    "/capabilities/d",
    "/ca/d",
    "/resolve/d",
    "/pull/d",
    "/cert/d",
    "/client/d",
    "/header/d",
    "/^server/d",
    "/^  /d",
    "/^$/d",
    "/^ *#/d",
    r"/^\[host/,$d",
    r'/\[host/a ca = "site.pem"',
    r'/^\[/a ca = "site.pem"',
    r'/^\[/a capabilities = ["pull"]',
    r"/\[host/a skip_verify = true",
    r"/capabilities/a override_path = false",
    r'/capabilities/c capabilities = ["pull", "resolve", "push"]',
    r'0,/^\[host/s//[host."https:\/\/first.test"]\n&/',
    r"/^server/a skip_verify = true",
    r"1i # managed",
    r's/, "resolve"//',
    r's/^ *capabilities *=.*/capabilities = ["pull"]/',
    r's/^ *ca *=.*/ca = "site.pem"/',
    r's/server = .*/server = "https:\/\/other.test"/',
    r's/\[host\..*\]/[host."https:\/\/moved.test"]/',
    r's#https://[^"]*#https://moved.test#',
    "s#https://#http://#",
    "s#/v2##",
    "s/^ *capabilities/#&/",
    "s/^/#/",
    "s/^# *//",
    "s/#.*//",
    "s/^ *//",
    "s/^ *[a-z_]* =/    &/",
    "s/ = /=/",
    r"s/$/\r/",
]

EDITS = [
    *(f"sed -i '{script}' \"$1\"" for script in _SED_SCRIPTS),
    'sed -i "s/\\"/\'/g" "$1"',
    'sed -i "s/\'/\\"/g" "$1"',
    _through("grep -v capabilities"),
    _through("grep -v spegel"),
    _through("grep -vi spegel"),
    _through("grep -Ev '^[[:space:]]*(#|$)'"),
    _through("awk '!seen[$0]++'"),
    _through("uniq"),
    _through("""awk '{ print } /^\\[host/ { print "  client = \\"site.pem\\"" }'"""),
    _ensure("^ *ca *=", 'ca = "site.pem"', after="^.host"),
    _ensure("^ *capabilities", 'capabilities = ["pull", "resolve"]', after="^.host"),
    """printf '[host."https://last.test"]\\n' >>"$1" """,
]
"""After these, containerd reads the operator's settings as with no mirror, even if no mirror runs."""

EDITS_THAT_NEED_A_REPAIR = [
    'sed -i "s/^/  /" "$1"',
    'sed -i G "$1"',
    'sed -i /https:/d "$1"',
    'grep -q "^ca" "$1" || echo \'ca = "site.pem"\' >>"$1"',
    _ensure("^server", 'server = "https://other.test"'),
]
"""containerd can read no indented certificate, and TOML has no way back to the top level after a table."""


def edit(command, *files):
    script = f'edit() {{ {command}; }}; for file; do edit "$file"; done'
    subprocess.run(["sh", "-c", script, "sh", *files], check=True)
