"""The status port.

server   routes its requests
app      the status page and its JSON API
metrics  `/metrics`
"""
