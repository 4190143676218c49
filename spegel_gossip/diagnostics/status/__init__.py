"""The status port, and the Unix socket of the status page.

server   routes their requests
app      the status page and its JSON API
metrics  `/metrics`
"""
