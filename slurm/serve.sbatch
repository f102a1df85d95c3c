#!/bin/bash
# Answers requests from a checkpoint on the nodes of this allocation, and asks for another one when this one ends or
# a rank is lost: sbatch --ntasks-per-node=2 slurm/serve.sbatch RUN --mesh tp=2 --host 0.0.0.0 --key-file FILE
#
# The address is in the log, hpcai-serve-JOB.log in the folder of sbatch; another start may change it.
# `scancel JOB` ends the service for good; `scancel --batch --signal=USR1 JOB` only moves it to another allocation.
# To try it without Slurm:
#   HPCAI_LAUNCHER=mpirun HPCAI_LAUNCHER_OPTIONS="-n 2" bash slurm/serve.sbatch RUN --mesh tp=2
#SBATCH --job-name=hpcai-serve
#SBATCH --nodes=1
#SBATCH --ntasks-per-node=1
#SBATCH --time=1:00:00
#SBATCH --output=%x-%j.log
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=B:USR1@60

python=(python)
site=slurm/site.sh
launcher=auto
max_restarts=100
work='the server'
elastic=never

say() { printf '%(%F %T)T hpcai: %s\n' -1 "$*"; }

# Slurm's USR1 (time is nearly up, or another job comes first) and TERM reach only this shell, at any time from now on. Ranks get
# both as USR1, since launchers take TERM as an order to kill. The trap uses nothing but builtins: a signal is lost while a trap
# waits for a command.
child=
signalled=
restarts=0
if [[ $SLURM_RESTART_COUNT =~ ^(0|[1-9][0-9]{0,8})$ ]]; then restarts=$SLURM_RESTART_COUNT; fi
forward_signal() {
    signalled=1
    if [[ -n $child ]]; then kill -USR1 "$child" 2>/dev/null; fi
}
trap forward_signal USR1 TERM

retry() ( # COMMAND: try up to five times, since a busy or restarting controller does not answer
    trap '' TERM # Slurm ends all processes of a job that it requeues, even scontrol before it reports success
    for pause in 1 2 4 8; do
        "$@" && exit
        sleep "$pause"
    done
    "$@"
)

requeue() { # REASON: ask for another allocation, unless Slurm is ending the job anyway or it was restarted too often
    local job=$SLURM_JOB_ID state
    if [[ -z $job ]]; then
        say "$1; not requeued outside Slurm; the same command goes on from the newest checkpoint"
        return
    fi
    if [[ -n $SLURM_ARRAY_JOB_ID ]]; then job=${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID; fi # a bare number may mean the array
    state=$(retry squeue -h -j "$job" -o %T)
    if [[ -n $state && $state != RUNNING ]]; then
        say "$1; Slurm is ending the job; the same command goes on from the newest checkpoint"
    elif ((restarts >= max_restarts)); then
        say "$1, but it was restarted $restarts times, which is the most allowed; the same command goes on"
    elif retry scontrol requeue "$job"; then
        say "$1; requeued, it goes on from the newest checkpoint"
        exit
    else
        say "$1, but it could not be requeued; the same command goes on from the newest checkpoint"
    fi
}

refuse() { # EXIT-CODE MESSAGE: exit with an error; after a signal from Slurm, which may have caused the error, requeue
    if [[ -n $signalled ]]; then requeue "asked to leave before $work had begun"; fi
    say "error: $2"
    exit "$1"
}

# The site's settings: modules, environment, launcher, network (HPCAI_SITE names another file).
site=${HPCAI_SITE:-$site}
if [[ $site != */* ]]; then site=./$site; fi # else bash looks for it on PATH
if [[ $python == /* && $python != *:* ]]; then PATH=${python%/*}:$PATH; fi
if [[ -e $site ]]; then . "$site"; fi
if [[ $launcher == auto && $elastic != never ]]; then launcher=mpirun; fi # srun ends all ranks when one fails
if [[ $launcher == auto ]]; then launcher=${HPCAI_LAUNCHER:-auto}; fi

# The launcher that belongs to Python's MPI library.
library=$("${python[@]}" -c 'import mpi4py
mpi4py.rc.initialize = False
try:
    from mpi4py import MPI
except (ImportError, RuntimeError) as error:
    from hpcai.comm.launch import library_search
    raise SystemExit(library_search.absent(str(error)))
print(MPI.Get_library_version().strip("\0"))' 2>&1) || refuse 1 "${python[*]} has no MPI library: ${library##*$'\n'}"
if [[ $launcher == auto ]]; then
    if [[ $library != *"Open MPI"* ]]; then launcher=srun-pmi2
    elif [[ $(srun --mpi=list 2>&1) == *pmix* ]]; then launcher=srun-pmix
    else launcher=mpirun; fi
fi
case $launcher in
srun-pmix) launch=(srun --mpi=pmix) ;;
srun-pmi2) launch=(srun --mpi=pmi2 --kill-on-bad-exit=1) ;; # by default pmi2 lets the other ranks wait for a dead rank
mpirun)
    launch=(mpirun)
    if [[ $library == *"Open MPI"* ]]; then
        launch+=(--bind-to none)
        if [[ -n $SLURM_NTASKS_PER_NODE ]]; then launch+=(--map-by "ppr:$SLURM_NTASKS_PER_NODE:node"); fi
        if [[ $elastic != never ]]; then launch+=(--with-ft ulfm); fi
        if [[ $elastic == grow ]]; then launch+=(--prtemca state_base_recoverable 1); fi
    fi
    ;;
*) refuse 2 "there is no launcher $launcher, but srun-pmix, srun-pmi2, mpirun and auto" ;;
esac
# Before 23.11 srun does not inherit the CPUs per task. Not for mpirun: its one daemon on a node needs all ranks' CPUs.
if [[ -n $SLURM_CPUS_PER_TASK && $launcher == srun-* ]]; then export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK; fi

# Each rank must see all of the job's GPUs on its node: it picks one by its local rank and maps the memory of the others.
positive() { [[ $1 =~ ^[1-9][0-9]{0,8}$ ]]; }
per_task=${SLURM_GPUS_PER_TASK##*:} # [TYPE:]COUNT, before 23.11
per_job=${SLURM_GPUS##*:}
overrides=()
if [[ -n $SLURM_NTASKS ]]; then unset SLURM_NTASKS_PER_GPU; fi # implies a binding, and makes mpirun's srun fail
if [[ $SLURM_TRES_PER_TASK == *gres[/:]gpu* && $launcher == srun-* ]]; then
    launch+=(--gpu-bind=none)
elif [[ -n $per_task ]]; then # not --gpu-bind=none, with which 22.05 clears CUDA_VISIBLE_DEVICES
    unset SLURM_GPUS_PER_TASK SLURM_GPU_BIND
fi
if [[ $launcher == mpirun && $SLURM_NNODES != 1 ]] && positive "$SLURM_GPUS_ON_NODE"; then
    # MPICH would copy this node's list of GPUs over the lists that srun sets on the other nodes.
    if [[ $library == MPICH* && $HYDRA_LAUNCHER$HYDRA_BOOTSTRAP$HPCAI_LAUNCHER_OPTIONS != *[sr]sh* ]]; then
        overrides+=(-u CUDA_VISIBLE_DEVICES)
    fi
    # mpirun starts its daemons by srun. Before 23.11 they get the GPUs of one task each, unless they ask for more.
    if positive "$per_task" && positive "$SLURM_NTASKS"; then per_job=$((per_task * SLURM_NTASKS)); fi
    if [[ -n $per_task && $SLURM_TASKS_PER_NODE != *,* ]]; then
        overrides+=("SLURM_GPUS_PER_NODE=$SLURM_GPUS_ON_NODE")
    elif positive "$per_job"; then
        if [[ $library == *"Open MPI"* ]]; then per_job=$((per_job - SLURM_GPUS_ON_NODE)); fi # no daemon on this node
        overrides+=("SLURM_GPUS=$per_job")
    fi
fi
if ((${#overrides[@]})); then launch=(env "${overrides[@]}" "${launch[@]}"); fi
read -r -d '' -a more <<<"$HPCAI_LAUNCHER_OPTIONS" # splits into words without globbing
launch+=("${more[@]}")

if [[ -n $signalled ]]; then requeue "asked to leave before $work had begun"; exit; fi
say "${launch[*]} ${python[*]} -m hpcai.serve $*  (restarts: $restarts)"
logged=$(stat -Lc %s /proc/$$/fd/2 2>/dev/null) # bytes in the log before this launch
"${launch[@]}" "${python[@]}" -m hpcai.serve "$@" &
child=$!
code=127
if [[ -n $signalled ]]; then kill -USR1 "$child"; fi
while kill -0 "$child" 2>/dev/null; do wait "$child"; code=$?; done
wait "$child"
ended=$?
child=
if [[ $ended != 127 ]]; then code=$ended; fi

# When a rank exits with 85 or an error, srun terminates the slower ones and returns their signal. Its first message has the code.
if [[ $launcher == srun-* && $code =~ ^(137|143)$ && -f /proc/$$/fd/2 ]]; then
    first=$(tail -c "+$((logged + 1))" /proc/$$/fd/2 | grep -a -m 1 -E 'srun: error: [^ ]+: tasks? [0-9]')
    if [[ $first =~ ": Exited with exit code "([1-9][0-9]{0,2})$ ]]; then code=${BASH_REMATCH[1]}; fi
fi

if [[ -n $signalled ]]; then requeue "the server has answered its open requests"
elif [[ $code != [12] ]]; then requeue "a rank or a node was lost"; fi # with 1 and 2 it would fail again
say "the server ended with exit code $code"
exit "$code"
