"""The peer protocol: encrypted UDP datagrams and signed HTTP/1.1 requests on one port number.

Handlers register by datagram kind or HTTP path, so this package knows nothing of membership or routing. They
only receive input that was authenticated with the cluster key, except in plaintext mode. To "seal" is to
encrypt and authenticate with AES-GCM, and to "open" is the reverse.
"""
