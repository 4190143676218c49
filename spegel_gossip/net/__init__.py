"""Networking shared by all components.

http     the HTTP/1.1 server behind every listener
wire     authenticated datagrams and requests between nodes
splice   zero-copy transfer of blob bytes
backlog  the bytes that containerd has not read yet, from `tcp_table`
proxies  proxy selection from the environment
"""
