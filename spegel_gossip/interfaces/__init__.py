"""The types and protocols that components share, so that no component imports another's implementation."""
