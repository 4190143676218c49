"""The `doctor` command's checks of the host, an image and its registry, and the support bundle."""
