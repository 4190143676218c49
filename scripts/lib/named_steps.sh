# Sourced after common.sh by a script whose steps can run alone, and do not depend on each other's success.

steps=$(mktemp -d)
step_names=
trap 'rm -rf "$steps"' EXIT
trap 'exit 130' INT TERM HUP

# define_step NAME COMMAND...: declares a step, which ends at the first of its shell commands that fails.
define_step() {
    step_name=$1
    shift
    step_names="$step_names $step_name"
    printf '%s\n' "$@" >"$steps/$step_name.sh"
}

list_steps() {
    for step_name in $step_names; do
        echo "$step_name"
        sed 's/^/    /' "$steps/$step_name.sh"
    done
}

# select_steps [NAME...]: restricts the run to these steps, if any are given.
select_steps() {
    for step_name; do
        [ -f "$steps/$step_name.sh" ] || fail "there is no step $step_name. Choose from:$step_names"
    done
    [ $# -eq 0 ] || step_names=$*
}

# run_steps: runs every selected step, prints a table, and then fails the script if a step has failed.
run_steps() {
    failed_steps=
    trap 'print_results; exit 130' INT TERM HUP
    record_result step result seconds
    for step_name in $step_names; do
        say "step $step_name"
        step_began=$(date +%s)
        step_result=passed
        if ! sh -e "$steps/$step_name.sh"; then
            step_result=FAILED
            failed_steps="$failed_steps $step_name"
        fi
        record_result "$step_name" $step_result $(($(date +%s) - step_began))
    done
    print_results
    [ -z "$failed_steps" ] || fail "to repeat the steps that failed, run: $invocation$failed_steps"
}

record_result() { printf '%-18s %-7s %7s\n' "$@" >>"$steps/results"; }

print_results() {
    say "results"
    cat "$steps/results"
}
