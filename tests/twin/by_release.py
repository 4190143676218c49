"""The examples that have depended on containerd's release, for `scripts/test newest-containerd`."""

from twin.examples import mistakes, moved_registries, moved_token_service, private_addresses

__all__ = ["mistakes", "moved_registries", "moved_token_service", "private_addresses"]
