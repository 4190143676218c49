# The addresses of a release, in the manual, the chart and the code.
#
# Prepares this checkout for a release of its version from a repository on GitHub. It writes the release's addresses
# and commands, and removes "(unreleased)" from the changelog. Commit the result, and then tag it (CONTRIBUTING.md).
# Run it again for each new version, and in a fork. It needs only Python, and contacts no server.
#   scripts/make release URL                   URL is the repository's address, in any form that `git clone` takes
#   scripts/make release URL --check           change nothing, fail unless it has run, and print the release's text
#   scripts/make release URL --registry HOST   for a trial with servers of your own; URL may then name any host
need_python
PYTHONPATH="$root/scripts/lib" exec "$python" -P -X utf8 -m release "$@"
