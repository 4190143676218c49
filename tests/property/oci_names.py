"""Hypothesis strategies for digests and image names."""

import string

from hypothesis import strategies as st

from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import TagName

hex_digits = st.sampled_from("0123456789abcdef")
digests = st.one_of(
    st.text(hex_digits, min_size=64, max_size=64).map(lambda text: Digest("sha256", text)),
    st.text(hex_digits, min_size=128, max_size=128).map(lambda text: Digest("sha512", text)),
)
components = st.from_regex(r"[a-z0-9]{1,8}((\.|_|__|-{1,3})[a-z0-9]{1,5}){0,2}", fullmatch=True)
repositories = st.lists(components, min_size=1, max_size=4).map("/".join)
tags = st.text(string.ascii_letters + string.digits + "_.-", min_size=1, max_size=40).filter(
    lambda text: text[0] not in ".-"
)
registries = st.sampled_from(
    ["docker.io", "ghcr.io", "localhost:5000", "registry.lan", "[::1]:5000", "10.0.0.1"]
)
tag_names = st.builds(TagName, registries, repositories, tags)

# Nearly valid paths cover more code than random text.
near_paths = st.lists(
    st.one_of(
        st.sampled_from(
            ["/v2/", "/", "manifests", "blobs", "sha256:", ":", "@", "..", "%", "a", "A", "\n", "\0", "é"]
        ),
        components,
        digests.map(str),
        st.text(max_size=5),
    ),
    max_size=10,
).map("".join)
