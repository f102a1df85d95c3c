# shellcheck shell=bash disable=SC2016,SC2034,SC2064,SC2154 # it shares variables with job.sh, and writes code
#
# How a signal reaches the processes that handle it, for job.sh. The ranks run a copy of these
# functions, and may have no Python.

# Intel's mpirun and sites' wrappers are scripts, which USR1 would kill.
signal_handlers() { # SIGNAL PID [shells]: signal it, or the first processes below it, that take it
    local field mask pid children missed=1 bit=$((1 << ($(kill -l "$1") - 1)))
    if [[ -n $3 || (! /proc/$2/exe -ef /bin/sh && ! /proc/$2/exe -ef $BASH) ]]; then
        while read -r field mask; do
            # With a trap on EXIT, bash catches all fatal signals, even VTALRM, and dies of them.
            [[ $field == SigCgt: && /proc/$2/exe -ef $BASH ]] && ((0x$mask >> 25 & 1)) && break
            [[ $field =~ ^Sig(Blk|Cgt) ]] && ((0x$mask & bit)) && kill "-$1" "$2" && return 0
        done <"/proc/$2/status"
    fi
    read -r -a children <"/proc/$2/task/$2/children"
    for pid in "${children[@]}"; do signal_handlers "$1" "$pid" "$3" && missed=0; done
    return "$missed"
}

# Launchers forward few signals, and srun sends them to a rank's workers too, which die of them. So
# a process beside each rank waits until a file names the second in which all ranks get the signal.
# It also notes signals, since Slurm may send them to the ranks alone, which may then end with 0.
relay_signal() { # SIGNAL JOB-FILE POLL-SECONDS; $$ is the rank. SIGNAL may be empty
    local fd name silent due='' now tick shells=shells noted=$2.signals
    for fd in /proc/self/fd/*; do # a launcher waits until the rank's pipes are closed
        fd=${fd##*/}
        if ((fd > 2)); then exec {fd}>&-; fi
    done
    for name in USR1 USR2 XCPU TERM HUP INT; do trap "echo $name >>\"\$noted\"" "$name"; done
    exec {silent}<> <(:)
    until [[ $due =~ ^[0-9]+$ ]]; do
        read -r -t "$3" -u "$silent"
        kill -0 $$ || return
        if [[ -n $1 ]]; then read -r due <"$2.save"; fi
    done
    for ((tick = 0; tick < 100 * ($3 + 1); tick++)); do # bounded, since clocks may differ
        printf -v now '%(%s)T' -1
        if ((now >= due)); then break; fi
        read -r -t 0.01 -u "$silent"
    done
    if [[ $1 == INT ]]; then shells=; fi # a shell takes INT even without a trap
    signal_handlers "$1" $$ "$shells" || kill "-$1" $$
}

write_relay() { # set relay, the words before the program that start relay_signal
    poll_s=$((nodes < 72 ? 1 + nodes / 8 : 10)) # spares the file system of a large job
    tee "$HPCAI_JOB_FILE".{save,signals} </dev/null || return # NFS would cache that they are missing
    {
        declare -f signal_handlers relay_signal
        printf '(relay_signal %q %q %q &) </dev/null &>/dev/null\n' "$save_signal" "$HPCAI_JOB_FILE" "$poll_s"
    } >"$HPCAI_JOB_FILE.relay" || return
    relay=(bash -pc '. "$0"; exec "$@"' "$HPCAI_JOB_FILE.relay") # also if a rank cannot see the file
    # Ranks may inherit that INT, QUIT and TERM are ignored.
    if [[ -n $save_signal ]] && env --default-signal=INT true 2>/dev/null; then
        relay=(env "--default-signal=$save_signal" "${relay[@]}")
    fi
}
