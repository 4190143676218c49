"""Zero-copy transfer of blobs from files and peer sockets to clients. `pump` is the entry point."""
