#!/bin/bash
# Measures all-reduce on the nodes of this allocation: sbatch -N 2 --ntasks-per-node=4 slurm/bench.sbatch -e 64M
#SBATCH --job-name=hpcai-bench
#SBATCH --nodes=1
#SBATCH --ntasks-per-node=1
#SBATCH --time=0:15:00
#SBATCH --output=%x-%j.log

python=(python)
site=slurm/site.sh
launcher=auto
elastic=never

say() { printf '%(%F %T)T hpcai: %s\n' -1 "$*"; }

refuse() { say "error: $2"; exit "$1"; } # EXIT-CODE MESSAGE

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

exec "${launch[@]}" "${python[@]}" -m bench.allreduce "$@"
