# Sourced after common.sh by a script whose steps can run alone, and do not depend on each other's success.

steps=$(mktemp -d)
step_names=
results=$steps/results
trap 'rm -rf "$steps"' EXIT
trap 'exit 130' INT TERM HUP

# define_step NAME COMMAND...: declares a step, which ends at the first of its shell commands that fails.
define_step() {
    step_name=$1
    shift
    step_names="$step_names $step_name"
    printf '%s\n' "$@" >"$steps/$step_name.sh"
}

# define_parts NAME COUNT COMMAND...: declares the steps NAME-1 to NAME-COUNT, which share the test files of the last command.
define_parts() {
    parts_name=$1 parts_count=$2
    shift 2
    for parts_number in $(seq "$parts_count"); do
        define_step "$parts_name-$parts_number" "$(printf '%s\n' "$@") --part $parts_number/$parts_count"
    done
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

# run_steps [CHECK]: runs every selected step, prints a table, and then fails the script if a step has failed.
# The command CHECK runs after each step, before its result is recorded.
run_steps() {
    failed_steps=
    trap 'print_results; exit 130' INT TERM HUP
    [ -s "$results" ] || record_result step result seconds
    for step_name in $step_names; do
        say "step $step_name"
        step_began=$(date +%s)
        step_result=passed
        if ! sh -e "$steps/$step_name.sh"; then
            step_result=FAILED
            failed_steps="$failed_steps $step_name"
        fi
        "${1:-true}"
        record_result "$step_name" $step_result $(($(date +%s) - step_began))
    done
    print_results
    [ -z "$failed_steps" ] || fail "to repeat the steps that failed, run: $invocation$failed_steps"
}

record_result() { printf '%-18s %-7s %7s\n' "$@" >>"$results"; }

print_results() {
    say "results"
    cat "$results"
}

# resume_steps [NAME...]: runs these steps, or else those that have not passed for the commit, and adds their results
# to the commit's record. Commits that differ only in their documents share a record.
resume_steps() {
    git rev-parse --quiet --verify HEAD >/dev/null || fail "the results belong to a commit. Run this in a clone of the repository."
    [ -z "$(git_on_code status --porcelain)" ] || fail "the results belong to a commit. Commit or stash the changes that git status lists."
    recorded_code=$(hash_of_code)
    results="build/checks/$recorded_code" every_step=$step_names
    mkdir -p build/checks
    say "recording the results of commit $(git rev-parse --short HEAD) in $results"
    step_names=$(open_steps)
    [ $# -eq 0 ] || { step_names=$every_step && select_steps "$@"; }
    run_steps check_code
    if [ -z "$(open_steps)" ]; then
        say "every step has passed for commit $(git rev-parse --short HEAD)"
    else
        say "these steps have not passed yet:$(open_steps)"
    fi
}

# open_steps: prints the steps whose latest result is not a pass.
open_steps() {
    for open_step in $every_step; do
        grep -s "^$open_step " "$results" | tail -n 1 | grep -q ' passed ' || printf ' %s' "$open_step"
    done
}

# git_on_code ARGUMENT...: runs a Git command on all files but the documents.
git_on_code() { git "$@" -- . ':!docs/' ':!*.md'; }

hash_of_code() { { git_on_code ls-files --stage && git_on_code diff HEAD; } | git hash-object --stdin; }

check_code() {
    [ "$(hash_of_code)" = "$recorded_code" ] ||
        fail "the code has changed during the step $step_name, so its result is not recorded. Commit or undo the change, and run this again."
}
