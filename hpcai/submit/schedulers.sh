# shellcheck shell=bash disable=SC2016,SC2034,SC2154 # it shares its variables with job.sh
#
# The schedulers' commands within a job, for job.sh. Each scheduler has these functions:
#   begin            set job, restarts, log, ends_at (a value of SECONDS), and facts for plan.py
#   account          set state and account to what the scheduler says of the job, and submitter; or fail
#   seconds_left     print the time until it will end the running job, if that is known
#   on_nodes         SECONDS COMMAND: run it once on each node, if the scheduler can
#   reaches_nodes    whether all nodes of the job are alive

await_account() { # ask for up to 90 s, while the job has the time; a kill soon follows TERM
    for _ in 1 2 3 4 5 6; do
        answered_signals=$signals
        "${scheduler}_account" && return
        if [[ $answered_signals == *TERM* ]] || ((${ends_at:-SECONDS + 90} - SECONDS < 90)); then break; fi
    done
    is_unanswered=1
}

slurm_begin() {
    local name=$SLURM_JOB_ID left
    job=$SLURM_JOB_ID
    if [[ -n $SLURM_ARRAY_TASK_ID ]]; then name=${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID; fi
    if [[ -n $job && $job == "$SLURM_ARRAY_JOB_ID" ]]; then job=$name; fi # else it means the whole array
    if [[ -n $resubmits ]]; then first_job=${HPCAI_FIRST_JOB:-$name}; fi
    log=${log_dir:+$log_dir/slurm-${first_job:-$name}.log}
    if is_count "$SLURM_RESTART_COUNT"; then restarts=$((restarts + SLURM_RESTART_COUNT)); fi
    if [[ $launcher == auto ]] && command -v srun >/dev/null; then
        plugins=$(shielded srun --mpi=list 2>&1)
        mpi_default=$(shielded scontrol show config 2>/dev/null | grep ^MpiDefault)
    fi
    left=$(slurm_seconds_left) # now, since a preemption moves the end
    ends_at=${left:+$((SECONDS + left))}
}

slurm_account() { # a job that is being preempted stays RUNNING, and only gets a PreemptTime
    submitter=$(command -v sbatch)
    state=$(retry squeue -h -j "$job" -o %T) && [[ -n $state ]] &&
        account=$(SLURM_TIME_FORMAT=standard retry scontrol show job "$job")
}

slurm_seconds_left() {
    local ends
    ends=$(SLURM_TIME_FORMAT=%s shielded timeout -k 1 2 squeue -h -t RUNNING -j "$job" -o %e 2>/dev/null)
    if [[ $ends =~ ^[1-9][0-9]{0,11}$ ]]; then echo $((ends - $(date +%s))); fi
}

requeue() { # this job of Slurm; PBS's qrerun is for operators, so there a job calls `resubmit`
    requeued=requeued requeued_code=0
    retry scontrol requeue "$job" || return
    # Backfilling has lowered the limit for good. A user may raise it only while the job waits.
    if [[ -n $full_time ]]; then shielded scontrol update "JobId=$job" "TimeLimit=$full_time" || true; fi
}

slurm_on_nodes() ( # it asks for no GPUs, since Slurm may refuse those on healthy nodes
    unset "${!SLURM_GPU@}" "${!SLURM_TRES_@}"
    unset SLURM_CPUS_PER_GPU SLURM_MEM_PER_GPU SLURM_NTASKS_PER_GPU
    timeout -k 1 "$1" srun --overlap --mpi=none --gres=none \
        -N "$SLURM_NNODES" -n "$SLURM_NNODES" --ntasks-per-node=1 "${@:2}"
)

slurm_note_signals() { # in a step of its own, if Slurm tracks by parents, and so misses relay_signal
    local note='for name in USR1 USR2 XCPU TERM HUP INT; do trap "[ -e \"\$0\" ] && echo $name >>\"\$0\"; exit" $name; done'
    if [[ $(shielded scontrol show config 2>/dev/null) != *proctrack/linuxproc* ]]; then return; fi
    (slurm_on_nodes 0 bash -c "$note; sleep infinity & wait" "$HPCAI_JOB_FILE.signals" &) </dev/null &>/dev/null
}

slurm_reaches_nodes() { slurm_on_nodes 30 true; }

# The script for PBS also sets walltime_s, signal_seconds, first_job, task and log.
pbs_begin() {
    job=$PBS_JOBID
    if [[ -z $job ]]; then return; fi
    trap 'signals+=USR1,' URG # for qsig, whose USR1 would kill the shell that PBS puts around the script
    trap 'pbs_end $? "$BASH_COMMAND"' EXIT
    local runs limit
    pbs_find_end
    runs=$(pbs_attribute run_count) # above 1 if PBS has preempted the job and run it again
    if is_count "$runs" && ((runs > 1)); then restarts=$((restarts + runs - 1)); fi
    if [[ -r $PBS_NODEFILE ]]; then tasks=$(sort "$PBS_NODEFILE" | uniq -c | awk '{ print $1 }'); fi
    select=$(pbs_attribute Resource_List.select)
    if ((limit <= signal_seconds)); then
        refuse 2 "expected a walltime above signal_seconds=$signal_seconds, got $limit s; ask for more time"
    fi
}

pbs_account() { # if PBS does not answer, this fails, and `record` stays as it is
    local answer
    submitter=$(command -v qsub)
    answer=$(retry qstat -f "$job") && record=${answer//$'\n\t'/} # qstat breaks long lines
    local status=$?
    state=$(pbs_attribute job_state)
    account=$(grep -aE '^ +(Resource_List|Account_Name|Job_Name)' <<<"$record")
    return "$status"
}

pbs_attribute() { # NAME: print its value
    local pattern=$'\n'" +$1 = ([^"$'\n'"]*)"
    if [[ $record =~ $pattern ]]; then printf '%s' "${BASH_REMATCH[1]}"; fi
}

pbs_seconds() { # NAME DEFAULT: print an attribute of the form H:M:S in seconds
    if [[ $(pbs_attribute "$1") =~ ^([0-9]{1,6}):([0-9]{2}):([0-9]{2})$ ]]; then
        echo $((10#${BASH_REMATCH[1]} * 3600 + 10#${BASH_REMATCH[2]} * 60 + 10#${BASH_REMATCH[3]}))
    else
        echo "$2"
    fi
}

pbs_find_end() { # set limit, and ends_at by the walltime that was really used
    local used
    if ! pbs_account && [[ -n $ends_at ]]; then return; fi # an old figure would look like a suspension
    limit=$(pbs_seconds Resource_List.walltime "$walltime_s") # qsub -l and qalter override the script
    used=$(pbs_seconds resources_used.walltime "$SECONDS")
    # PBS's figure may be two minutes old. If it is much further behind, the job was suspended.
    if ((SECONDS > used + 300)); then SECONDS=$((used + 120)); fi
    ends_at=$((limit + (used > SECONDS ? SECONDS - used : 0)))
}

pbs_warn_of_end() { # PBS sends no warning before the walltime, so the job gives its own
    if ((ends_at - SECONDS <= signal_seconds)); then pbs_find_end; fi
    if ((ends_at - SECONDS <= signal_seconds)); then signals+=USR1,; fi
}

pbs_seconds_left() { echo "${ends_at:+$((ends_at - SECONDS))}"; }

pbs_end() { # EXIT-CODE COMMAND: leave it for --follow, unless it is that of a script which a signal kills
    if [[ -z $next_job && $2 == exit* ]]; then echo "$job $1" >"${log%.log}.status"; fi
}

pbs_on_nodes() { false; } # its tools for that differ between sites

pbs_reaches_nodes() { timeout -k 1 60 "${launch[@]}" true; }
