#!/bin/sh
# Usage: guard.sh SECONDS HOOK GUEST VOLUME...
# Freezes a guest and prints a line. It thaws the guest when a line arrives, its input ends, or the time is over.
# HOOK is the text of a script. The exit codes are those of guard.rs.
seconds=$1
hook=$2
shift 2
trap : HUP INT TERM PIPE

# shellcheck disable=SC2016
timeout --signal=KILL "$seconds" sh -c '
    sh -c "$0" hook freeze "$@" </dev/null >&2
    case $? in
        0) echo frozen && read -r _ ;;
        3) exit 3 ;;
        *) exit 4 ;;
    esac' "$hook" "$@"
status=$?
# Nothing was frozen, or somebody else has frozen the guest and will thaw it.
[ $status != 3 ] || exit 4

thaw() {
    timeout --signal=KILL 10 sh -c "$hook" hook thaw "$@" </dev/null >&2
}

for _ in 1 2 3; do
    thaw "$@" && exit $status
    sleep 0.5
done
# A guest's agent answers nothing until it has finished a slow freeze, and the guest would then stay frozen.
(
    exec >/dev/null
    for _ in $(seq 300); do
        thaw "$@" && break
        sleep 2
    done
) &
exit 5
