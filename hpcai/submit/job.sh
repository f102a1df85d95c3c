# What every batch script of hpcai does after site.sh: it starts the ranks, passes signals on to
# them, and asks for another allocation. `python -m hpcai.submit.job` prints this file.
#
# It is bash because `python` may be a container, which has none of the scheduler's commands.
# Decisions that need no such command are made in Python (plan.py, finished.py, restart.py).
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
#   begin            set job, restarts, facts (options of plan.py), and terminates_launcher
#   is_ending        whether the scheduler is ending the job anyway
#   end_time         print when it will end the running job, in seconds since 1970, if that is known
#   requeue          ask for another allocation; set requeued (words for the log), requeued_code
#   reaches_nodes    whether all nodes of the job are alive
#   on_nodes         run a command once on each node, within limit_s seconds, if it can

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
    [[ -n $state && $state != RUNNING && $state != SIGNALING ]]
}

slurm_end_time() { # a preemption moves it to the end of the grace time
    SLURM_TIME_FORMAT=%s timeout -k 1 2 squeue -h -t RUNNING -j "$job" -o %e
}

slurm_requeue() {
    requeued=requeued
    requeued_code=0
    retry scontrol requeue "$job"
}

slurm_on_nodes() ( # COMMAND; asks for no GPUs, since Slurm may refuse those on healthy nodes
    unset "${!SLURM_GPU@}" "${!SLURM_TRES_@}"
    unset SLURM_CPUS_PER_GPU SLURM_MEM_PER_GPU SLURM_NTASKS_PER_GPU
    timeout -k 1 "${limit_s:-30}" srun --overlap --mpi=none --gres=none \
        -N "$SLURM_NNODES" -n "$SLURM_NNODES" --ntasks-per-node=1 "$@"
)

slurm_reaches_nodes() { slurm_on_nodes true; }

pbs_begin() {
    scheduler_name=PBS
    terminates_launcher=1 # PBS sends TERM to all processes of the job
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

pbs_on_nodes() { false; } # its tools for that differ between sites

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
    facts=() stale_memory=()
    child= timer= next_job= record= has_gpu_nodes= tells_when_ready= terminates_launcher=
    await=await_child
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
    if ((${#stale_memory[@]})); then
        slurm_on_nodes sh -c 'for id; do rm -f /dev/shm/mpich_???_"$id"_*; done' sh "${stale_memory[@]}" </dev/null
    fi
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
            signal_handlers USR1 "$child" || kill -USR1 "$child"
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
    # After the scheduler's TERM, mpirun would kill the ranks before their checkpoint.
    if [[ -n $terminates_launcher && $launcher == mpirun ]] && env --block-signal=TERM true 2>/dev/null; then
        shield=(env --block-signal=TERM --ignore-signal=TERM) # a script under dash unblocks it
    fi
    say "${launch[*]} $*  (restarts: $restarts)"
    logged=$(stat -Lc %s /proc/$$/fd/2 2>/dev/null) # bytes in the log before this launch
    trap 'signals+=USR1,' USR1 # site.sh may have replaced the script's traps
    trap 'signals+=TERM,' TERM
    "${shield[@]}" "${launch[@]}" "$@" &
    child=$!
    "$await"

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
    if ((restarts == 0)); then shielded rm -f -- "$HPCAI_JOB_FILE"{,.pattern}; fi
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
    if [[ $new_record == *'"is_refused": true'* ]]; then
        say "not requeued: $work gets no further, since it begins anew or saves nothing; see the lines above"
        code=2
        finish
    elif [[ $new_record == *'"is_preempted": true'* && $code != 85 ]]; then
        say "$work has saved a checkpoint for a preemption, so its exit code $code counts as 85"
        code=85
    fi
}

finish() { # end the job with code
    if ((code == 0)); then rm -f -- "$HPCAI_JOB_FILE"{,.pattern}; fi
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
        say "not requeued: expected exit code 85 after USR1, got $code; handle USR1, write a checkpoint and exit with 85, or name the program's own checkpoints by --checkpoints"
    elif may_hide_a_loss && [[ $library == *"Open MPI"* ]]; then
        check_nodes
    fi
    finish
}

# A program with its own checkpoints. The script also sets checkpoints, restart_args, save_signal
# and signal_seconds.

# Launchers forward few signals, and srun sends them to a rank's workers too, which die of them. So
# a process beside each rank waits until a file names the second in which all ranks get the signal.
relay_signal() { # SIGNAL FILE POLL-SECONDS; $$ is the rank
    local fd silent due= now tick shells=shells
    for fd in /proc/self/fd/*; do # a launcher waits until the rank's pipes are closed
        fd=${fd##*/}
        if ((fd > 2)); then exec {fd}>&-; fi
    done
    trap '' USR1 USR2 XCPU TERM
    exec {silent}<> <(:)
    until [[ $due =~ ^[0-9]+$ ]]; do
        read -r -t "$3" -u "$silent"
        kill -0 $$ || return
        read -r due <"$2"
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
    : >"$HPCAI_JOB_FILE.save" || return         # NFS would cache that it is missing
    {
        declare -f signal_handlers relay_signal
        printf '(relay_signal %q %q %q &) </dev/null &>/dev/null\n' \
            "$save_signal" "$HPCAI_JOB_FILE.save" "$poll_s"
        echo 'exec "$@"'
    } >"$HPCAI_JOB_FILE.relay" || return
    relay=(bash "$HPCAI_JOB_FILE.relay")
    # Ranks may inherit that INT, QUIT and TERM are ignored.
    if env --default-signal=INT true 2>/dev/null; then
        relay=(env "--default-signal=$save_signal" "${relay[@]}")
    fi
}

seconds_left() { # print the seconds until the scheduler ends the job, if they are known
    local ends
    ends=$(shielded "${scheduler}_end_time" 2>/dev/null)
    if [[ $ends =~ ^[1-9][0-9]{0,11}$ ]]; then echo $((ends - $(printf '%(%s)T' -1))); fi
}

child_ends_within() { # SECONDS
    local end=$((SECONDS + $1))
    while kill -0 "$child" 2>/dev/null; do
        if ((SECONDS >= end)); then return 1; fi
        read -r -t 0.1 -u "$silent"
    done
}

open_files() { # SECONDS: print the files that are open for writing on the job's nodes
    local limit_s=$1 list='find /proc/[0-9]*/fd -maxdepth 1 -lname "/*" -perm -u+w -printf "%l\n" | sort -u'
    sh -c "$list"
    if ((nodes > 1)); then "${scheduler}_on_nodes" sh -c "$list" </dev/null; fi
}

await_checkpoint() { # UNTIL: wait while the program writes one, at most until this value of SECONDS
    local left written told=
    while left=$(($1 - SECONDS)) && ((left > 0)) && ! child_ends_within 0; do
        written=$(open_files $((left < 10 ? left : 10)) |
            timeout -k 1 "$left" "${python[@]}" -m hpcai.submit.restart writing "" "$checkpoints")
        if [[ -z $written ]]; then return; fi
        if [[ -z $told ]]; then say "waiting up to $left s, since the program is writing ${written@Q}"; fi
        told=1
        child_ends_within 1
    done
}

stop_program() { # let it save or finish, and end it in time for a requeue; set is_stopped
    local left grace last_moment is_near_end=0
    left=$(seconds_left)
    # A checkpoint may take all that is left, but for the time to end the ranks and to requeue. After
    # a signal by hand it gets 10 minutes, since a program may keep its file open for good.
    last_moment=${left:-$signal_seconds}
    if ((last_moment > signal_seconds + 600)); then last_moment=$((signal_seconds + 600)); fi
    last_moment=$((SECONDS + last_moment - (last_moment < 110 ? 4 + last_moment / 10 : 15)))
    # Slurm's signal may be a minute early. One that is still earlier was sent by hand.
    if [[ -n $left && $signals != *TERM* ]] && ((left <= signal_seconds + 60)); then is_near_end=1; fi
    if [[ -z $left ]] || ((left > signal_seconds)); then left=$signal_seconds; fi
    if [[ -n $save_signal ]]; then
        grace=$((left * 3 / 4))
        say "SIG${signals%%,*} arrived; the program gets SIG$save_signal, and $grace s to save"
        echo $(($(printf '%(%s)T' -1) + poll_s + 1)) >"$HPCAI_JOB_FILE.save"
        is_stopped=1
    else
        grace=$((is_near_end ? left / 2 : 0))
        say "SIG${signals%%,*} arrived; the program is ended in $grace s"
    fi
    child_ends_within "$grace" && return
    await_checkpoint "$last_moment"
    child_ends_within 0 && return
    is_stopped=1
    signal_handlers TERM "$child" || kill -TERM "$child"
    child_ends_within $((left < 80 ? 2 + left / 10 : 10)) && return
    await_checkpoint "$last_moment" # it may save on TERM
    kill -KILL "$child"
} 2>/dev/null

await_program() { # as await_child, but the program gets no signal that the user has not named
    local silent
    exec {silent}<> <(:)
    until child_ends_within 1; do
        if [[ -n $signals && -z $is_stopped ]]; then stop_program; fi
    done
    exec {silent}<&-
    await_child
}

decide() { # EVENT: do what restart.py says
    local decision
    decision=$(shielded "${python[@]}" -m hpcai.submit.restart "$1" "$HPCAI_JOB_FILE" \
        "$checkpoints" "$command_line" "${restart_args[@]}") || refuse 1 "${python[*]} could not list the checkpoints"
    eval "$decision"
}

run_with_checkpoints() { # COMMAND, as for run_program
    command_line="$*"
    prepare "the program" "$@"
    if [[ $1 == -m || $1 == *.py ]]; then set -- "${rank_python[@]}" "$@"; fi
    name_record
    export HPCAI_CHECKPOINT_PATTERN=$checkpoints
    await=await_program
    local relay=() resume=() tries_again=1 is_stopped= began left warned_at= at_once_s=600
    if [[ -z $save_signal ]]; then
        terminates_launcher= # no checkpoint to wait for
    else
        write_relay || refuse 1 "nothing can be written to $log_dir; make room, and submit again"
    fi
    left=$(seconds_left) # now, since a preemption moves the end
    if [[ -n $left ]]; then warned_at=$((SECONDS + left - signal_seconds - 60)); fi

    if [[ -z $signals ]]; then decide start; fi
    while [[ -n $tries_again ]]; do
        tries_again= began=$SECONDS
        run_recorded "${relay[@]}" "$@" "${device[@]}" "${resume[@]}"
        # The scheduler may signal the ranks too, even before the script.
        if [[ $code == 85 || $signals == *TERM* ]]; then is_stopped=1; fi
        if [[ -n $signals && ($code != 0 || -n $save_signal) ]]; then is_stopped=1; fi
        if [[ -n $is_stopped ]] || { [[ -n $job ]] && "${scheduler}_is_ending"; }; then
            is_stopped=1
        elif ((code != 0)); then
            if ((nodes > 1)); then check_nodes; fi # a lost node is not the checkpoint's fault
            if ((SECONDS - began < at_once_s)); then decide failure; fi
        elif may_hide_a_loss && [[ $library == *"Open MPI"* ]]; then
            check_nodes
        fi
    done
    shielded rm -f -- "$HPCAI_JOB_FILE".{save,relay}
    if [[ -n $is_stopped ]]; then
        if [[ -n $warned_at ]] && ((SECONDS >= warned_at)); then decide time-limit; else decide preemption; fi
        requeue "the program was stopped (exit code $code)"
        code=85
    elif ((code == 0)); then
        decide finished
    else
        decide error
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
