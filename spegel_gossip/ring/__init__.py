"""The consistent-hash ring, which maps integer tokens to owners. The directory maps keys to tokens."""
