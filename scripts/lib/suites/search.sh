# Property tests and the simulation on fresh random inputs, or the fast tests in random orders.
#
# Runs the property tests on random examples and the simulation on fresh seeds, in turns, until one fails or the time is up.
# Prints the counterexample and a patch that adds it as a fixed example, or the seeds for scripts/simulate.
#   scripts/test search [MINUTES] [PYTEST ARGUMENTS]     default: 60 minutes; arguments select property tests, and skip the simulation
#
# `flaky` runs the fast tests once for each seed, beside busy loops, and lists the tests whose result changes.
# The seed draws the order of the tests, of trio's tasks and of sets.
#   scripts/test search flaky [--seeds FIRST-LAST] [--loops N] [--jobs N] [PYTEST ARGUMENTS]
# By default it takes five fresh seeds, four busy loops and three workers. Arguments replace the selection of tests.
ensure_venv

find_flaky_tests() {
    first=$(od -An -N2 -tu2 /dev/urandom | tr -d ' ')
    last=$((first + 4)) loops=4 jobs=3
    while :; do
        case "${1:-}" in
        --seeds) first=${2%-*} last=${2#*-} ;;
        --loops) loops=$2 ;;
        --jobs) jobs=$2 ;;
        *) break ;;
        esac
        shift 2
    done
    [ "$first" -le "$last" ] || fail "--seeds takes a range such as 1-5."
    [ $# -gt 0 ] || set -- tests/unit tests/property tests/integration
    set -- -q --no-header -m "not slow and not matrix" "$@"
    results=$(mktemp -d)
    trap 'rm -rf "$results"' EXIT
    trap 'exit 130' INT TERM

    # pytest-xdist refuses to run if its workers collect different lists.
    for hash_seed in "$first" $((first + 1)); do
        PYTHONHASHSEED=$hash_seed "$venv/bin/pytest" --collect-only "$@" | sed -n '/::/p' >"$results/tests-$hash_seed"
    done
    diff "$results"/tests-* || fail "the list of tests depends on the hash seed; sort the parameters of those above."

    # A loop ends with this script, even if that is killed.
    for _ in $(seq "$loops"); do
        (while kill -0 $$ && [ -d "$results" ]; do :; done) >/dev/null 2>&1 &
    done
    : >"$results/failures"
    for seed in $(seq "$first" "$last"); do
        say "PYTHONHASHSEED=$seed pytest --shuffle $seed, beside $loops busy loops"
        PYTHONHASHSEED=$seed "$venv/bin/pytest" --shuffle "$seed" -n "$jobs" -o "cache_dir=$results/$seed" "$@" && continue
        # The cache lists the failed tests, one on each line.
        sed -n "s/^ *\"\(.*\)\": true,*\$/$seed \1/p" "$results/$seed/v/cache/lastfailed" >>"$results/failures" ||
            fail "pytest failed outside a test; the lines above say why."
    done
    [ -s "$results/failures" ] || { say "every test passed with the seeds $first to $last" && return; }
    awk -v runs=$((last - first + 1)) '
        { test = substr($0, length($1) + 2); count[test]++; seeds[test] = seeds[test] " " $1 }
        END { for (test in count) print (count[test] < runs ? "changes:" : "always fails:"), test, "(seeds" seeds[test] ")" }
    ' "$results/failures" | sort
    fail "the tests above have failed; repeat one with: scripts/test search flaky --seeds SEED TEST"
}

case "${1:-}" in
flaky) shift; find_flaky_tests "$@"; exit ;;
[0-9]*) minutes=$1 && shift ;;
*) minutes=60 ;;
esac
simulates=false
[ $# -gt 0 ] || { simulates=true && set -- tests/property; }
ends=$(($(date +%s) + minutes * 60)) rounds=0
while [ "$(date +%s)" -lt "$ends" ]; do
    "$venv/bin/pytest" -q --no-header --timeout=0 --hypothesis-profile=search "$@" || fail "a property failed; the counterexample is above."
    if $simulates; then
        first=$(od -An -N4 -tu4 /dev/urandom | tr -d ' ')
        sh scripts/simulate "$first-$((first + 199))" --jobs "$(nproc)" ||
            fail "a pull broke a rule; replay its seed with scripts/simulate SEED --shrink."
    fi
    rounds=$((rounds + 1))
done
say "all properties and rules held in $rounds rounds"
