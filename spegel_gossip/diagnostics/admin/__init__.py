"""The Unix socket through which CLI commands reach the running node.

server  the node's side
client  the CLI's side
shapes  the JSON documents, which `--json` prints
"""
