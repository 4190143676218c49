# Sourced after common.sh by the scripts that run steps side by side. A lane is a series of steps in the background.
# Its output is printed in one piece when it is joined, so that steps never mix their lines.

lanes=$(mktemp -d)
lanes_began=$(date +%s)
trap end_lanes EXIT
trap 'exit 130' INT TERM HUP

# step COMMAND: runs a shell command, prints its duration, and fails the script if the command fails.
step() {
    say "$1"
    step_began=$(date +%s)
    sh -c "$1" || fail "$1 failed after $(($(date +%s) - step_began)) s."
    say "$1: $(($(date +%s) - step_began)) s"
    printf '%6d %6d  %s\n' $((step_began - lanes_began)) $(($(date +%s) - step_began)) "$1" >>"$lanes/durations"
}

# start_lane NAME NICENESS COMMAND...: runs the commands as steps, in turn and in the background.
start_lane() {
    say "in the background: $1"
    nice -n "$2" setsid sh -c '. scripts/lib/common.sh; . scripts/lib/lanes.sh; run_lane "$@"' \
        "$root/scripts/test" "$lanes" "$lanes_began" "$@" >"$lanes/$1.log" 2>&1 </dev/null &
    echo $! >"$lanes/$1.pid"
}

# run_lane DIRECTORY START NAME NICENESS COMMAND...: the part of start_lane that runs in the lane's own session.
run_lane() {
    trap - EXIT
    rmdir "$lanes"
    lanes=$1 lanes_began=$2
    # With autogroup scheduling, niceness applies only within a session, so renice the session too.
    { echo "$4" >/proc/self/autogroup; } 2>/dev/null || true
    shift 4
    for lane_command; do
        step "$lane_command"
    done
}

# join_lane NAME: waits for a lane, prints its output, and fails the script if one of its steps has failed.
join_lane() {
    collect_lane "$1" || fail "a step of the lane $1 failed; the lines above say why."
}

collect_lane() {
    lane_status=0
    wait "$(cat "$lanes/$1.pid")" || lane_status=$?
    rm "$lanes/$1.pid"
    say "output of the lane $1"
    cat "$lanes/$1.log"
    return $lane_status
}

# print_durations: lists the steps of all lanes in the order of their start.
print_durations() {
    say "durations in seconds, $(($(date +%s) - lanes_began)) in all"
    printf '%6s %6s  %s\n' start took step
    sort -n "$lanes/durations"
}

# end_lanes: stops the lanes that were not joined, and waits until their tests have cleaned up. The script then fails,
# because their result is unknown.
end_lanes() {
    exit_status=$?
    for pid_file in "$lanes"/*.pid; do
        [ -f "$pid_file" ] || continue
        lane=$(basename "$pid_file" .pid) pid=$(cat "$pid_file")
        # A lane that has only just started is not yet a process group.
        kill -s TERM -- "-$pid" 2>/dev/null || kill "$pid" 2>/dev/null || true
        collect_lane "$lane" || say "the lane $lane did not finish"
        [ $exit_status -ne 0 ] || exit_status=1
    done
    rm -rf "$lanes"
    exit $exit_status
}
