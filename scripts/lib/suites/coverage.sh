# The branches that no fast test takes, in the code that guards images, logins and disks.
#
#   scripts/test coverage                             every area, each with its own tests
#   scripts/test coverage AREA [PYTEST ARGUMENTS]     one area; arguments replace its selection of tests
# The areas are address, copies, disk, hosts, login, resolve, swim and wire.
# In the report, "12->15" is a jump from line 12 to line 15 that no test makes. A branch that a test takes may still be
# unchecked, so also break a new condition once, and see a test fail.

# select_area AREA: sets $sources to patterns under spegel_gossip, and $tests to patterns under tests.
select_area() {
    resolver_tests="unit/endpoint unit/resolving integration/endpoint integration/resolving property/test_outage_laws.py"
    case $1 in
    address)
        sources="admission/callers.py endpoint/guard.py endpoint/keyless.py net/callers.py net/routes.py"
        tests="unit/admission integration/net/test_callers.py integration/endpoint integration/resolving integration/node/test_own_addresses.py"
        ;;
    copies)
        sources="stores/containerd/copies/*.py"
        tests="unit/stores/test_unpacking.py unit/stores/test_pull_journal.py integration/stores/copies"
        ;;
    disk)
        sources="stores/containerd/disk/*.py"
        tests="unit/stores integration/stores/test_disk_*.py property/test_disk_*.py"
        ;;
    hosts)
        sources="pullpath/hosts/*.py"
        tests="unit/pullpath/hosts"
        ;;
    login)
        sources="resolving/grants.py endpoint/logins.py pullpath/own_login.py resolving/testpull/refusals.py"
        tests="unit/test_pull_logins.py integration/pullpath/test_own_login.py $resolver_tests"
        ;;
    resolve)
        sources="resolving/*.py resolving/outages/*.py"
        tests=$resolver_tests
        ;;
    swim)
        sources="swim/*.py"
        tests="unit/swim property/test_swim_*.py"
        ;;
    wire)
        sources="net/wire/*.py"
        tests="unit/net/wire integration/net/wire property/test_wire_*.py"
        ;;
    *) fail "there is no area '$1'; scripts/test coverage --help lists the areas." ;;
    esac
}

# measure AREA [PYTEST ARGUMENTS]
measure() {
    select_area "$1"
    ensure_venv
    say "branch coverage: $1"
    shift
    # shellcheck disable=SC2046 # a list of patterns
    [ $# -gt 0 ] || set -- $(echo " $tests" | sed 's| | tests/|g')
    # The tests of the copies run worker threads as greenlets.
    "$venv/bin/coverage" run --concurrency thread,greenlet \
        --include "$(echo "spegel_gossip/$sources" | sed 's| |,spegel_gossip/|g')" \
        -m pytest -q -m "not slow and not matrix" "$@"
    # Without their names, the report would omit the files that no test imports.
    # shellcheck disable=SC2046
    "$venv/bin/coverage" report $(echo " $sources" | sed 's| | spegel_gossip/|g')
}

COVERAGE_FILE=$(mktemp)
export COVERAGE_FILE
trap 'rm -f "$COVERAGE_FILE"' EXIT
trap 'exit 130' INT TERM
if [ $# -gt 0 ]; then
    measure "$@"
else
    for area in address copies disk hosts login resolve swim wire; do
        measure "$area"
    done
fi
