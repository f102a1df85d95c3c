# shellcheck shell=bash disable=SC2034,SC2154 # the batch script and `ask` set and read variables
#
# What every batch script of hpcai does after site.sh: it starts the ranks, passes signals on to
# them, and runs the scheduler's commands. `python -m hpcai.submit.job` prints this file, after
# schedulers.sh and relay.sh.
#
# It is bash because `python` may be a container, which has none of the scheduler's commands. It
# decides nothing about the job's fate: it reports facts, and acts on the answer (decision.py).
#
# The script sets scheduler, python, site, launcher, elastic, max_restarts and signals, and may set
# log_dir, resubmits and done_when. Bash runs the commands in a text that it evaluates as a number,
# so numbers from the environment are checked first.

set +Cefu # site.sh may have set them
unset IFS

# The user's variables in lower case, since this file may use the same names.
of_user=()
while read -r -d ''; do of_user+=("$REPLY"); done < <(env -0 | grep -z '^[[:lower:]][[:lower:]0-9_]*=')

become() { # COMMAND, with the user's variables
    if ((${#of_user[@]})); then local -x "${of_user[@]}"; fi
    if declare -F -- "$1" >/dev/null; then # site.sh may wrap the launcher, which exec would skip
        "$@"
        exit
    fi
    exec "$@"
}

say() { printf '%(%F %T)T hpcai: %s\n' -1 "$*"; }

without_secrets() { # WORDS: print them for the log, without the values of options such as --password
    local word previous='' secret='(pass|passwd|password|passphrase|pwd|secret|key|token|auth|credentials?)'
    for word; do
        if [[ ${previous,,} =~ ^-[^=]*$secret$ && $word != --* ]]; then
            word='***'
        elif [[ ${word,,} =~ $secret= ]]; then
            word=${word%%=*}'=***'
        fi
        printf ' %s' "$word"
        previous=$word
    done
}

is_count() { [[ $1 =~ ^(0|[1-9][0-9]{0,8})$ ]]; }

shielded() ( # COMMAND: run it to its end, although schedulers signal all processes of a job
    trap '' USR1 USR2 XCPU TERM
    "$@"
)

retry() { # COMMAND: try up to five times, since a busy or restarting server does not answer
    local pause
    for pause in 0 1 2 4 8; do
        if ((pause)); then shielded sleep "$pause"; fi
        # TERM since the scheduler's last answer may be a cancellation, which a requeue would undo.
        if [[ ${signals#"$answered_signals"} == *TERM* ]]; then return 1; fi
        shielded "$@" && return
    done
}

ask() { # MODULE "VARIABLES" WORDS: give Python these variables, and take its answer; see answer.py
    local name answer verb value facts=()
    for name in $2; do facts+=("--${name//_/-}=${!name}"); done
    answer=$(shielded "${python[@]}" -m "hpcai.submit.$1" "${facts[@]}" "${@:3}") || return
    while IFS=$'\t' read -r verb name value; do
        printf -v value %b "$value"
        case $verb:$name in
        hpcai-say:*) say "$value" ;;
        hpcai-set:*) printf -v "$name" %s "$value" ;;
        hpcai-export:*) export "$name=$value" ;;
        hpcai-unset:*) unset "$name" ;;
        hpcai-add:launch) launch+=("$value") ;;
        hpcai-add:device) device+=("$value") ;;
        hpcai-add:words) words+=("$value") ;;
        esac
    done <<<"$answer"
}

decide() { # EVENT: do what supervise.py answers. Return only to launch, with the further `words`
    local event=$1 action='' account='' state='' job_file=$HPCAI_JOB_FILE is_unanswered='' rank_signals=''
    if [[ $event == end && -n $job ]]; then await_account; fi
    rank_signals=$(sort -u -- "$job_file.signals" 2>/dev/null)
    shielded rm -f -- "$job_file".{ready,deadline,save,signals,relay}
    local seconds_left=${ends_at:+$((ends_at - SECONDS))} seconds_used=$SECONDS
    words=()
    if ! ask supervise "event kind scheduler job first_job task log job_file restarts max_restarts
        submitter directives state account is_unanswered signals rank_signals seconds_left seconds_used
        problem code launcher elastic library nodes has_lost_node seconds_run done_when checkpoints
        checkpoint_order save_command signal_seconds" -- "${restart_args[@]}" </proc/$$/environ; then
        say "error: ${python[*]} could not decide on a requeue; to continue, submit it with HPCAI_RESUME=auto"
        exit $((code ? code : 86)) # decision.UNKNOWN
    fi
    case $action in
    launch) return ;;
    retry) shielded sleep "$pause_s" && return ;;
    requeue | resubmit)
        if "$action"; then
            say "$reason; $requeued, it goes on from the newest checkpoint"
            exit "$requeued_code"
        fi
        say "$reason, but it could not be requeued; to continue, submit it with HPCAI_RESUME=auto"
        ;;
    esac
    exit "$code"
}

resubmit() { # submit this script as a new job, by the command in `words`
    local copy
    copy=$(mktemp) || return
    # The new job is not an array, and waits for nothing.
    grep -a -v -E '^#(PBS +-(J|h|a|W *"?depend=)|SBATCH +"?(--(array|begin|dependency|hold)|-[bdH]))' "$0" >"$copy" &&
        cd "${SLURM_SUBMIT_DIR:-$PBS_O_WORKDIR}" && retry "${words[@]}" "$copy" >"$copy.id" && next_job=$(tail -n 1 "$copy.id")
    rm -f "$copy" "$copy.id"
    if [[ -z $next_job ]]; then return 1; fi
    echo "$next_job" >"${log%.log}.status"
    requeued="requeued as job $next_job"
    requeued_code=85 # with 0, jobs that wait for this one's success would start too early
}

refuse() { # EXIT-CODE MESSAGE: end before a launch
    code=$1
    problem=$2
    decide end
}

prepare() { # KIND COMMAND: set launch, the launcher with its options, and what else plan.py answers
    kind=$1
    shift
    unset child next_job problem code has_lost_node seconds_run ends_at answered_signals
    unset plugins mpi_default tasks select has_gpu_nodes tells_when_ready stale_memory is_watched
    if [[ $kind != checkpoints ]]; then unset save_signal save_command; fi
    launch=() device=() relay=()
    restarts=0
    directives=$(grep -as '^#SBATCH --\(time\|signal\)=' "$0")
    if is_count "$HPCAI_RESTARTS" && [[ $scheduler == pbs || -n $resubmits ]]; then restarts=$HPCAI_RESTARTS; fi
    if [[ $launcher == auto && $elastic != never ]]; then launcher=mpirun; fi # others end all ranks when one fails
    if [[ $launcher == auto ]]; then launcher=${HPCAI_LAUNCHER:-auto}; fi
    unset PMIX_NAMESPACE PMIX_RANK PMI_FD PMI_RANK PMI_SIZE # of a step that has submitted this job by hand
    "${scheduler}_begin"
    export HPCAI_JOB_FILE=${log_dir:-$PWD}/.$scheduler-${first_job:-$job}${task:+_$task}

    library=$(shielded "${python[@]}" -m hpcai.submit.library "$@" 2>&1) ||
        refuse 1 "${python[*]} has no MPI library: ${library##*$'\n'}"
    local launcher_options=$HPCAI_LAUNCHER_OPTIONS mpiexec mpirun srun of_site staged
    mpiexec=$(command -v mpiexec)
    mpirun=$(command -v mpirun)
    srun=$(command -v srun)
    of_site=$(comm -z -13 <(sort -z /proc/$$/environ) <(env -0 | sort -z) | cut -z -d = -f 1 | tr '\0' ' ')
    ask plan "scheduler launcher launcher_options elastic library mpiexec mpirun srun plugins
        mpi_default tasks select min_cpus site of_site" -- "$@" ||
        refuse 1 "${python[*]} could not plan the start of the ranks"
    if [[ -n $problem ]]; then decide end; fi

    # If staging fails, it says why, and the ranks use the shared environment.
    rank_python=("${python[@]}")
    if [[ -n $HPCAI_STAGE && -z $signals ]] && staged=$("${python[@]}" -m hpcai.stage "$HPCAI_STAGE"); then
        rank_python=("$staged")
    fi
    if [[ -n $stale_memory ]]; then slurm_on_nodes 30 sh -c "rm -f $stale_memory" </dev/null; fi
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

# Bash's wait loses the exit code of a child that ends just as a signal arrives, and then waits for
# any other child. So look for the end first. The pause is in a subshell, since `read -t` of bash 5.2
# at times leaves signals blocked, and the script would then miss a preemption or the child's end.
child_ends_within() { # TENTHS of a second
    local pauses=$1
    while kill -0 "$child" 2>/dev/null; do
        if ((pauses-- <= 0)); then return 1; fi
        shielded read -r -t 0.1 -u "$silent"
    done
}

await_child() { # pass signals on to child, or stop it; set code to its exit code
    local silent told='' forwarded='' pauses=0 looked_at=$SECONDS
    exec {silent}<> <(:)
    until child_ends_within 1; do
        # The scheduler has suspended the job, and its time limit has not run meanwhile.
        if ((SECONDS - looked_at > 5)); then SECONDS=$looked_at; fi
        if [[ $scheduler == pbs && -n $job && -z $signals ]]; then pbs_warn_of_end; fi
        if [[ $kind != checkpoints ]]; then
            forward_signals
        elif [[ -n $signals && -z $told ]]; then
            told=$signals
            stop_program
        fi 2>/dev/null
        looked_at=$SECONDS
    done
    exec {silent}<&-
    wait "$child"
    code=$?
    child=
}

forward_signals() { # as USR1, since launchers take TERM as an order to kill
    if [[ $signals != "$told" ]]; then
        local arrived=${signals#"$told"} left=''
        told+=$arrived
        say "SIG${arrived%,} arrived at the batch script, which passes USR1 on to the ranks"
        if [[ -n $tells_when_ready ]]; then # hpcai torch; after TERM or a second signal it leaves at once
            if [[ $signals == USR[12], ]]; then left=$("${scheduler}_seconds_left"); fi
            printf '%(%s)T %s\n' -1 "${left:+$(($(date +%s) + left))}" >"$HPCAI_JOB_FILE.deadline"
        fi
    fi
    if [[ $signals == "$forwarded" ]]; then return; fi
    # USR1 would kill the ranks of hpcai torch, or be lost, until they have started MPI and left a file.
    if [[ -n $tells_when_ready && ! -e $HPCAI_JOB_FILE.ready ]] && ((pauses++ < 600)); then return; fi
    forwarded=$signals
    signal_handlers USR1 "$child" || kill -USR1 "$child"
}

await_checkpoint() { # UNTIL: wait while the program writes one, at most until this value of SECONDS
    local left written told='' list='find /proc/[0-9]*/fd -lname "/*" -perm -u+w -printf "%l\n" | sort -u'
    while left=$(($1 - SECONDS)) && ((left > 0)) && ! child_ends_within 0; do
        written=$({
            sh -c "$list"
            if ((nodes > 1)); then "${scheduler}_on_nodes" $((left < 10 ? left : 10)) sh -c "$list" </dev/null; fi
        } | timeout -k 1 "$left" "${python[@]}" -m hpcai.submit.writing "$checkpoints")
        if [[ -z $written ]]; then return; fi
        if [[ -z $told ]]; then say "waiting up to $left s, since the program is writing $written"; fi
        told=1
    done
}

stop_program() { # let a program with its own checkpoints save or finish, and end it in time for a requeue
    local left grace last_moment is_near_end=0 began=$SECONDS
    left=$("${scheduler}_seconds_left")
    # Slurm's signal may be a minute early. One that is still earlier was sent by hand.
    if [[ -n $left && $signals != *TERM* ]] && ((left <= signal_seconds + 60)); then is_near_end=1; fi
    # A checkpoint may take all that is left, but for the time to end the ranks and to requeue. After
    # a signal by hand it gets 10 minutes, since a program may keep its file open for good.
    left=${left:-$signal_seconds}
    last_moment=$((left < signal_seconds + 600 ? left : signal_seconds + 600))
    last_moment=$((began + last_moment - (last_moment < 110 ? 4 + last_moment / 10 : 15)))
    if ((left > signal_seconds)); then left=$signal_seconds; fi

    if [[ -n $save_signal$save_command ]]; then
        grace=$((left * 3 / 4))
        say "SIG${signals%%,*} arrived; the program gets ${save_signal:+SIG$save_signal, and }$grace s to save"
        if [[ -n $save_signal ]]; then echo $(($(date +%s) + poll_s + 1)) >"$HPCAI_JOB_FILE.save"; fi
        timeout -k 1 $((grace + 1)) bash -c "$save_command" </dev/null 2>&1 || say "warning: --save-command has failed"
    else
        grace=$((is_near_end ? left / 2 : 0))
        say "SIG${signals%%,*} arrived; the program is ended in $grace s"
    fi
    child_ends_within $((10 * (began + grace - SECONDS))) && return
    await_checkpoint "$last_moment"
    child_ends_within 0 && return
    signal_handlers TERM "$child" || kill -TERM "$child"
    child_ends_within $((left < 80 ? 20 + left : 100)) && return
    await_checkpoint "$last_moment" # it may save on TERM
    kill -KILL "$child"
}

run_ranks() { # COMMAND: run it on all ranks, and set code
    local logged first began=$SECONDS shield=()
    # PBS sends TERM to all processes of a job, at which mpirun would kill the ranks before they save.
    if [[ $scheduler == pbs && $launcher == mpirun && ($kind != checkpoints || -n $save_signal$save_command) ]] &&
        env --block-signal=TERM true 2>/dev/null; then
        shield=(env --block-signal=TERM --ignore-signal=TERM) # a script under dash unblocks it
    fi
    say "${launch[*]}$(without_secrets "$@")  (restarts: $restarts)"
    logged=$(stat -Lc %s /proc/$$/fd/2 2>/dev/null) # bytes in the log before this launch
    trap 'signals+=USR1,' USR1                      # site.sh may have replaced the script's traps
    trap 'signals+=TERM,' TERM
    become "${shield[@]}" "${launch[@]}" "${relay[@]}" "$@" &
    child=$!
    await_child
    seconds_run=$((SECONDS - began))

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

look_for_losses() { # Open MPI's mpirun also ends with 0 when a node is lost
    if [[ -n $signals || $code == 85 || $kind == server ]] || ((nodes == 1)); then return; fi
    if [[ $code == 0 && ($launcher != mpirun || $library != *"Open MPI"*) ]]; then return; fi
    "${scheduler}_reaches_nodes" || { sleep 10 && "${scheduler}_reaches_nodes"; } || has_lost_node=1
}

run() { # KIND COMMAND; the job's Python runs one that begins with FILE.py or -m
    prepare "$@"
    shift
    if [[ $1 == -m || $1 == *.py ]]; then set -- "${rank_python[@]}" "$@"; fi
    if [[ $kind == checkpoints ]]; then export HPCAI_CHECKPOINT_PATTERN=$checkpoints; fi
    decide begin
    if [[ -n $job && $scheduler:$kind =~ slurm:(program|checkpoints) ]]; then is_watched=1 && slurm_note_signals; fi
    while [[ -z $signals ]]; do
        if [[ -n $save_signal$is_watched ]]; then
            write_relay || [[ -z $save_signal ]] || refuse 1 "nothing can be written to $log_dir; make room"
        fi
        run_ranks "$@" "${device[@]}" "${words[@]}"
        look_for_losses
        decide end
        unset code has_lost_node
    done
    decide end
}

run_training() { run training -m hpcai.train "$@"; }

run_program() { run program "$@"; }

# The script also sets checkpoints, restart_args, save_signal and signal_seconds, and may set
# save_command and checkpoint_order.
run_with_checkpoints() { run checkpoints "$@"; }

run_resume_check() { # -m hpcai.torch OPTIONS: start it again, in this allocation, while it exits with 85
    local start
    prepare program "$@"
    for start in 1 2 3 4; do
        run_ranks "${rank_python[@]}" "$@"
        if [[ $code != 85 || -n $signals ]]; then break; fi
    done
    shielded rm -f -- "$HPCAI_JOB_FILE"{,.ready,.deadline}
    say "the check has ended in start $start, with exit code $code"
    if [[ $code != [02-6] ]]; then
        say "--check-resume: no verdict: a signal or a crash has ended the check. See above, or raise --check-time"
        exit 2
    fi
    exit "$code"
}

run_server() { run server -m hpcai.serve "$@"; }

run_benchmark() { # OPTIONS of hpcai.bench, or of bench.allreduce in a checkout
    signals=
    local module=hpcai.bench
    local only_in_checkout=' (-[wco]|--(warmup|check|op|of|beside|rewrite|against|ranks)[ =]|(-d ?|--dtype[ =])(b?f16|i32|i64) )'
    if [[ " $* " =~ $only_in_checkout ]]; then module=bench.allreduce; fi
    prepare benchmark -m "$module" "$@"
    set -- "${launch[@]}" "${rank_python[@]}" -m "$module" "$@" "${device[@]}"
    say "$*"
    become "$@"
}
