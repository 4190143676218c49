"""Small modules shared by several packages."""
