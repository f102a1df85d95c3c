# What every batch script of hpcai does after site.sh: it starts the ranks, passes signals on to
# them, and asks for another allocation. `python -m hpcai.submit.job` prints this file.
#
# It is bash because `python` may be a container, which has none of the scheduler's commands.
# Decisions that need no such command are made in Python (plan.py, finished.py).
#
# The script sets scheduler, python, launcher, elastic, max_restarts and signals; for PBS also
# walltime_s, signal_seconds, first_job, task and log; and log_dir, if it is known. Bash runs
# the commands in a text that it evaluates as a number, so numbers from the environment are checked
# first.

set +eu # site.sh may have set them

# Some sites announce the end by these. Scripts of version 0.6 do not trap them.
trap 'signals+=USR2,' USR2
trap 'signals+=XCPU,' XCPU

say() { printf '%(%F %T)T hpcai: %s\n' -1 "$*"; }

is_count() { [[ $1 =~ ^(0|[1-9][0-9]{0,8})$ ]]; }

shielded() ( # COMMAND: run it to its end, although schedulers signal all processes of a job
    trap '' USR1 USR2 XCPU TERM
    "$@"
)

retry() { # COMMAND: try up to five times, since a busy or restarting server does not answer
    local pause
    for pause in 1 2 4 8; do
        shielded "$@" && return
        shielded sleep "$pause"
    done
    shielded "$@"
}

# Each scheduler has these functions:
#   begin            set job, restarts, and facts (options of plan.py)
#   is_ending        whether the scheduler is ending the job anyway
#   end_time         print when it will end the running job, in seconds since 1970, if that is known
#   requeue          ask for another allocation; set requeued (words for the log), requeued_code
#   reaches_nodes    whether all nodes of the job are alive

slurm_begin() {
    scheduler_name=Slurm
    job=$SLURM_JOB_ID
    if [[ -n $job && $job == "$SLURM_ARRAY_JOB_ID" ]]; then # this number means the whole array
        job=${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID
    fi
    if is_count "$SLURM_RESTART_COUNT"; then restarts=$SLURM_RESTART_COUNT; fi
    if [[ $launcher == auto ]] && command -v srun >/dev/null; then
        facts+=("--plugins=$(shielded srun --mpi=list 2>&1)")
        facts+=("--mpi-default=$(shielded scontrol show config 2>/dev/null | grep ^MpiDefault)")
    fi
}

slurm_is_ending() {
    local state
    state=$(retry squeue -h -j "$job" -o %T)
    [[ -n $state && $state != RUNNING ]]
}

slurm_end_time() { # a preemption moves it to the end of the grace time
    SLURM_TIME_FORMAT=%s timeout -k 1 2 squeue -h -t RUNNING -j "$job" -o %e
}

slurm_requeue() {
    requeued=requeued
    requeued_code=0
    retry scontrol requeue "$job"
}

slurm_reaches_nodes() ( # asks for no GPUs, since Slurm may refuse those on healthy nodes
    unset "${!SLURM_GPU@}" "${!SLURM_TRES_@}"
    unset SLURM_CPUS_PER_GPU SLURM_MEM_PER_GPU SLURM_NTASKS_PER_GPU
    timeout -k 1 30 srun --overlap --mpi=none --gres=none \
        -N "$SLURM_NNODES" -n "$SLURM_NNODES" --ntasks-per-node=1 true
)

pbs_begin() {
    scheduler_name=PBS
    job=$PBS_JOBID
    if [[ -z $job ]]; then return; fi
    trap 'signals+=USR1,' URG # for qsig, whose USR1 would kill the shell that PBS puts around the script
    pbs_query
    local runs
    runs=$(pbs_attribute run_count) # above 1 if PBS has preempted the job and run it again
    if is_count "$HPCAI_RESTARTS"; then restarts=$HPCAI_RESTARTS; fi
    if is_count "$runs" && ((runs > 1)); then restarts=$((restarts + runs - 1)); fi
    if [[ -r $PBS_NODEFILE ]]; then
        facts+=("--tasks=$(sort "$PBS_NODEFILE" | uniq -c | awk '{ print $1 }')")
    fi
    facts+=("--select=$(pbs_attribute Resource_List.select)" "--min-cpus=${min_cpus:-}")
    trap pbs_end EXIT
    pbs_start_timer
}

pbs_query() { # set record to the job's attributes; it stays as it is if PBS does not answer
    local answer
    answer=$(retry qstat -f "$job") || return
    record=${answer//$'\n\t'/} # qstat breaks long lines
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

pbs_end_time() { echo "$walltime_ends"; }

pbs_start_timer() { # PBS sends no warning before the walltime, so the job sends its own
    local limit used left
    limit=$(pbs_seconds Resource_List.walltime "$walltime_s") # qsub -l and qalter override the script
    used=$(pbs_seconds resources_used.walltime 0)
    if ((used < SECONDS)); then used=$SECONDS; fi
    if ((limit <= signal_seconds)); then
        refuse 2 "expected a walltime above signal_seconds=$signal_seconds, got $limit s; ask for more time"
    fi
    walltime_ends=$(($(date +%s) + limit - used))
    left=$((limit - used - signal_seconds))
    if ((left <= 0)); then
        signals+=USR1,
        return
    fi
    (
        trap '' USR1 USR2 XCPU
        trap 'kill $! 2>/dev/null; exit' TERM
        sleep "$left" &
        wait $! && kill -USR1 $$
    ) &
    timer=$!
}

pbs_end() { # leave the result for --follow, since PBS may keep no history
    local code=$?
    if [[ -n $timer ]]; then kill "$timer" 2>/dev/null; fi
    if [[ -z $next_job ]]; then echo "$job $code" >"${log%.log}.status"; fi
}

pbs_is_ending() { # TERM comes with qdel, the walltime, and preemption, after which PBS reruns the job
    [[ $signals == *TERM* ]] && return
    pbs_query && [[ $(pbs_attribute job_state) != R ]]
}

pbs_requeue() { # qrerun is for operators, so submit this script as a new job
    local qsub copy answer name value flags=(-V) variables=()
    qsub=$(command -v qsub) || return

    # What the command line of qsub may have set.
    for name in select place walltime filesystems; do
        value=$(pbs_attribute "Resource_List.$name")
        if [[ -n $value ]]; then flags+=(-l "$name=$value"); fi
    done
    for name in A:Account_Name N:Job_Name; do
        value=$(pbs_attribute "${name#*:}")
        if [[ -n $value ]]; then flags+=("-${name%:*}" "$value"); fi
    done
    if [[ -n $PBS_O_QUEUE ]]; then flags+=(-q "$PBS_O_QUEUE"); fi # not the queue that it was routed to

    # The environment as it was before site.sh, without what belongs to this allocation.
    while IFS= read -r -d '' value; do
        case ${value%%=*} in
        PBS_CONF_FILE | PBS_DEFAULT | PBS_EXEC | PBS_SERVER) variables+=("$value") ;;
        PBS_* | TMPDIR | NCPUS | HOSTNAME | *_VISIBLE_DEVICES) ;;
        *) variables+=("$value") ;;
        esac
    done </proc/$$/environ
    variables+=("HPCAI_FIRST_JOB=$first_job" "HPCAI_SWEEP_INDEX=$task" "HPCAI_RESTARTS=$((restarts + 1))")

    # The new job is not an array, and waits for nothing.
    copy=$(mktemp) || return
    grep -a -v -E '^#PBS +-(J|h|a|W *"?depend=)' "$0" >"$copy" &&
        answer=$(cd "$PBS_O_WORKDIR" && retry env -i "${variables[@]}" "$qsub" "${flags[@]}" "$copy") &&
        next_job=${answer##*$'\n'}
    rm -f "$copy"
    if [[ -z $next_job ]]; then return 1; fi
    echo "$next_job" >"${log%.log}.status"
    requeued="requeued as job $next_job"
    requeued_code=85 # with 0, jobs that wait for this one's success would start too early
}

pbs_reaches_nodes() { timeout -k 1 60 "${launch[@]}" true; }

requeue() { # REASON: ask for another allocation and exit; return if there will be none
    local again="the same command goes on from the newest checkpoint"
    if [[ -z $job ]]; then
        say "$1; not requeued outside $scheduler_name; $again"
    elif "${scheduler}_is_ending"; then
        say "$1; $scheduler_name is ending the job; $again"
    elif ((restarts >= max_restarts)); then
        say "$1, but it was restarted $restarts times, which is the most allowed; the same command goes on"
    elif "${scheduler}_requeue"; then
        say "$1; $requeued, it goes on from the newest checkpoint"
        exit "$requeued_code"
    else
        say "$1, but it could not be requeued; $again"
    fi
}

refuse() { # EXIT-CODE MESSAGE: exit with an error; after a signal, which may have caused it, requeue
    if [[ -n $signals ]]; then requeue "the signal to stop came before $work had begun"; fi
    say "error: $2"
    exit "$1"
}

prepare() { # WORK COMMAND: set launch, the launcher with its options, and what else plan.py prints
    work=$1
    shift
    restarts=0
    facts=()
    child= timer= next_job= record= has_gpu_nodes= tells_when_ready=
    if [[ $launcher == auto && $elastic != never ]]; then launcher=mpirun; fi # others end all ranks when one fails
    if [[ $launcher == auto ]]; then launcher=${HPCAI_LAUNCHER:-auto}; fi
    unset PMIX_NAMESPACE PMIX_RANK PMI_FD PMI_RANK PMI_SIZE # of a step that has submitted this job by hand
    "${scheduler}_begin"

    library=$(shielded "${python[@]}" -c 'import mpi4py
mpi4py.rc.initialize = False
try:
    from mpi4py import MPI
except (ImportError, RuntimeError) as error:
    from hpcai.comm.launch import library_search
    raise SystemExit(library_search.absent(str(error)))
print(MPI.Get_library_version().strip("\0"))' 2>&1) || refuse 1 "${python[*]} has no MPI library: ${library##*$'\n'}"

    local plan staged
    plan=$(shielded "${python[@]}" -m hpcai.submit.plan "--scheduler=$scheduler" "--launcher=$launcher" \
        "--launcher-options=$HPCAI_LAUNCHER_OPTIONS" "--elastic=$elastic" "--library=$library" \
        "--mpiexec=$(command -v mpiexec)" "--mpirun=$(command -v mpirun)" "--srun=$(command -v srun)" \
        "${facts[@]}" -- "$@") || refuse 1 "${python[*]} could not plan the start of the ranks"

    # If staging fails, it says why, and the ranks use the shared environment.
    rank_python=("${python[@]}")
    if [[ -n $HPCAI_STAGE && -z $signals && $plan != refuse* ]] &&
        staged=$("${python[@]}" -m hpcai.stage "$HPCAI_STAGE"); then
        rank_python=("$staged")
    fi
    eval "$plan"
    if [[ -n $has_gpu_nodes && -z $signals && ${HPCAI_GPU_MPI:-auto} == auto ]]; then try_gpu_mpi; fi
}

try_gpu_mpi() { # unless a result is stored; in a launch of its own, since MPI may crash in it
    local result way="$elastic $HPCAI_LAUNCHER_OPTIONS ${HPCAI_ENCRYPT:-}" end=tried
    result=$(shielded "${python[@]}" -m hpcai.doctor.gpus stored "$way")
    if (($? == 3)); then
        say "trying once whether MPI can send from GPU memory; HPCAI_GPU_MPI=0 or 1 skips this"
        (
            ulimit -c 0
            timeout -k 5 120 "${launch[@]}" "${rank_python[@]}" -m hpcai.doctor.gpus mpi
        ) </dev/null >/dev/null 2>&1
        if [[ -n $signals ]]; then end=interrupted; fi
        result=$(shielded "${python[@]}" -m hpcai.doctor.gpus "$end" "$way")
    fi
    if [[ -n $result ]]; then say "$result"; fi
}

# Intel's mpirun and sites' wrappers are scripts, which USR1 would kill.
signal_launcher() { # PID: signal it, or the first processes below it, that take USR1 and are no shell
    local field mask pid children missed=1 usr1=0x200
    if [[ ! /proc/$1/exe -ef /bin/sh && ! /proc/$1/exe -ef $BASH ]]; then
        while read -r field mask; do
            [[ $field =~ ^Sig(Blk|Cgt) ]] && ((0x$mask & usr1)) && kill -USR1 "$1" && return 0
        done <"/proc/$1/status"
    fi
    read -r -a children <"/proc/$1/task/$1/children"
    for pid in "${children[@]}"; do signal_launcher "$pid" && missed=0; done
    return "$missed"
}

# USR1 would kill the ranks of hpcai torch, or be lost, until they have started MPI and left a file.
is_starting() { # PAUSES: how often the signal was held back; after a minute it is sent anyway
    [[ -n $tells_when_ready && ! -e $HPCAI_JOB_FILE.ready ]] && (($1 < 600))
}

note_deadline() { # tell hpcai torch how long it has; after TERM or a second signal it leaves at once
    local ends=
    if [[ $signals == USR[12], ]]; then ends=$(shielded "${scheduler}_end_time"); fi
    printf '%(%s)T %s\n' -1 "$ends" >"$HPCAI_JOB_FILE.deadline"
}

# Bash's wait loses the exit code of a child that ends just as a signal arrives, and then waits for
# any other child. So look for the end first, and pause by a builtin, which lets traps run.
await_child() { # pass signals on to child, and set code to its exit code
    local silent told= forwarded= pauses=0
    exec {silent}<> <(:)
    while kill -0 "$child" 2>/dev/null; do
        if [[ $signals != "$told" ]]; then
            local arrived=${signals#"$told"}
            told+=$arrived
            say "SIG${arrived%,} arrived at the batch script, which passes USR1 on to the ranks"
            if [[ -n $tells_when_ready && -n $HPCAI_JOB_FILE ]]; then note_deadline 2>/dev/null; fi
        fi
        # TERM as USR1 too: launchers take TERM as an order to kill.
        if [[ $signals != "$forwarded" ]] && ! is_starting $((pauses++)); then
            forwarded=$signals
            signal_launcher "$child" || kill -USR1 "$child"
        fi 2>/dev/null
        read -r -t 0.1 -u "$silent"
    done
    exec {silent}<&-
    wait "$child"
    code=$?
    child=
}

run_ranks() { # COMMAND: run it on all ranks, and set code
    if [[ -n $signals ]]; then
        requeue "the signal to stop came before $work had begun"
        exit 85
    fi
    local logged first shield=()
    # PBS sends TERM to all processes of the job, and mpirun would kill the ranks before their checkpoint.
    if [[ $scheduler == pbs && $launcher == mpirun ]] && env --block-signal=TERM true 2>/dev/null; then
        shield=(env --block-signal=TERM --ignore-signal=TERM) # a script under dash unblocks it
    fi
    say "${launch[*]} $*  (restarts: $restarts)"
    logged=$(stat -Lc %s /proc/$$/fd/2 2>/dev/null) # bytes in the log before this launch
    trap 'signals+=USR1,' USR1 # site.sh may have replaced the script's traps
    trap 'signals+=TERM,' TERM
    "${shield[@]}" "${launch[@]}" "$@" &
    child=$!
    await_child

    # When a rank exits with 85 or an error, srun and PALS terminate the slower ones and return
    # their signal. The first message about a rank's end has the code.
    if [[ $launcher != mpirun && $code =~ ^(137|143)$ && -f /proc/$$/fd/2 ]]; then
        first=$(tail -c "+$((logged + 1))" /proc/$$/fd/2 |
            grep -a -m 1 -E 'srun: error: [^ ]+: tasks? [0-9]|^[^ ]+: rank [0-9]+ (exited|died) ')
        if [[ $first =~ (": Exited with exit code "|" exited with code ")([1-9][0-9]{0,2})$ ]]; then
            code=${BASH_REMATCH[2]}
        fi
    fi
}

name_record() { # export the path of the job's record; see core/job_record.py
    export HPCAI_JOB_FILE=${log_dir:-$PWD}/.$scheduler-${first_job:-$job}${task:+_$task}
    if ((restarts == 0)); then shielded rm -f -- "$HPCAI_JOB_FILE"; fi
}

record_version() { shielded stat -c '%i %y' -- "$HPCAI_JOB_FILE" 2>/dev/null; }

# A framework may turn a preemption into any exit code, so the record decides.
run_recorded() { # COMMAND: as run_ranks; set new_record to the record, if these ranks wrote it
    local before
    before=$(record_version)
    shielded rm -f -- "$HPCAI_JOB_FILE".{ready,deadline}
    run_ranks "$@"
    shielded rm -f -- "$HPCAI_JOB_FILE".{ready,deadline}
    new_record=$(shielded cat -- "$HPCAI_JOB_FILE" 2>/dev/null) # before stat, which NFS caches
    if [[ $(record_version) == "$before" ]]; then new_record=; fi
    if [[ $new_record == *'"is_preempted": true'* && $code != 85 ]]; then
        say "$work has saved a checkpoint for a preemption, so its exit code $code counts as 85"
        code=85
    fi
}

finish() { # end the job with code
    if ((code == 0)); then rm -f -- "$HPCAI_JOB_FILE"; fi
    say "$work ended with exit code $code"
    exit "$code"
}

# mpirun ends with 0 also when a node is lost, and with ULFM when all ranks are; if it cannot
# recover from a loss, it is killed or crashes.
may_hide_a_loss() {
    [[ $launcher == mpirun ]] || return
    [[ $code == 0 && $nodes != 1 ]] || [[ $code =~ ^(0|134|137|139)$ && $elastic != never ]]
}

lost() { # REASON: requeue; if that is not possible, the job must not end with 0
    if [[ $code == 0 ]]; then code=85; fi
    requeue "$1"
}

check_nodes() {
    "${scheduler}_reaches_nodes" && return
    sleep 10
    "${scheduler}_reaches_nodes" || lost "a node was lost"
}

run_training() { # OPTIONS of hpcai.train
    local options=("$@" --resume auto) # last, so that it overrides any other value
    prepare training -m hpcai.train "${options[@]}"
    options+=("${device[@]}")
    name_record
    run_recorded "${rank_python[@]}" -m hpcai.train "${options[@]}"
    if [[ $code == 85 ]]; then
        requeue "a checkpoint is written"
    elif [[ -n $signals ]] && ((code > 128)); then
        requeue "the signal to stop came before training had begun"
    elif may_hide_a_loss; then
        timeout -k 1 600 "${python[@]}" -m hpcai.submit.finished "${options[@]}"
        case $? in
        0) code=0 ;;
        3) lost "ranks or a node were lost" ;;
        *) check_nodes ;;
        esac
    fi
    finish
}

run_program() { # COMMAND; the job's Python runs one that begins with FILE.py or -m
    prepare "the program" "$@"
    if [[ $1 == -m || $1 == *.py ]]; then set -- "${rank_python[@]}" "$@"; fi
    name_record
    run_recorded "$@" "${device[@]}"
    if [[ $code == 85 ]]; then
        requeue "the program ended with 85"
    elif [[ -n $signals && $code != 0 && -n $new_record ]]; then
        say "not requeued: the program has not asked for another allocation; see its error above"
    elif [[ -n $signals && $code != 0 ]]; then # without checkpoints it would repeat its work for ever
        say "not requeued: expected exit code 85 after USR1, got $code; handle USR1, write a checkpoint and exit with 85"
    elif may_hide_a_loss && [[ $library == *"Open MPI"* ]]; then
        check_nodes
    fi
    finish
}

run_server() { # OPTIONS of hpcai.serve
    prepare "the server" -m hpcai.serve "$@"
    run_ranks "${rank_python[@]}" -m hpcai.serve "$@"
    if [[ -n $signals ]]; then
        requeue "the server has answered its open requests"
    elif [[ $code != [12] ]]; then # with 1 and 2 it would fail again
        requeue "a rank or a node was lost"
    fi
    say "the server ended with exit code $code"
    exit "$code"
}

run_benchmark() { # OPTIONS of hpcai.bench, or of bench.allreduce in a checkout
    signals=
    local module=hpcai.bench
    local only_in_checkout=' (-[wco]|--(warmup|check|op|of|beside|rewrite|against|ranks)[ =]|(-d ?|--dtype[ =])(b?f16|i32|i64) )'
    if [[ " $* " =~ $only_in_checkout ]]; then module=bench.allreduce; fi
    prepare "the benchmark" -m "$module" "$@"
    set -- "${launch[@]}" "${rank_python[@]}" -m "$module" "$@" "${device[@]}"
    say "$*"
    exec "$@"
}
