"""The OCI image and distribution formats, and the settings that select images by name.

digest          content digests
reference       image names
request         the requests of the distribution API
range           their Range header
manifest        manifests and indexes
descriptor      a manifest's reference to a blob
media_type      media types
image_config    an image's config
platforms       platform names, and the best match in an index
walk            visits the manifests of an image
wholeness       whether an image is complete
endpoint        a server from which a runtime pulls a registry's images
filters         which images the mirror serves
allowed_blobs   which digests the operator's filters allow
outage_scope    what `outage start` covers
resolve_policy  `--resolve-policy`
tag_policy      `--tag-policy`
errors          the errors for invalid input
"""
