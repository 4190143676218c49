# Property tests and the simulation on fresh random inputs.
#
# Runs the property tests on random examples and the simulation on fresh seeds, in turns, until one fails or the time is up.
# Prints the counterexample and a patch that adds it as a fixed example, or the seeds for scripts/simulate.
#   scripts/test search [MINUTES] [PYTEST ARGUMENTS]     default: 60 minutes; arguments select property tests, and skip the simulation
ensure_venv
case "${1:-}" in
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
