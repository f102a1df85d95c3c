#!/bin/bash
# Compares hpcai with the site's MPI on the nodes of this allocation.
#   sbatch -N 2 --ntasks-per-node=4 slurm/bench.sbatch --json bench.json
#SBATCH --job-name=hpcai-bench
#SBATCH --nodes=1
#SBATCH --ntasks-per-node=1
#SBATCH --time=0:15:00
#SBATCH --output=%x-%j.log

scheduler=slurm
python=(python)
site=slurm/site.sh
launcher=auto
max_restarts=100
elastic=never
options=()

site=${HPCAI_SITE:-$site}
if [[ -e $site || -n ${HPCAI_SITE-} ]]; then site=$(realpath -se -- "$site") || exit 2; . "$site"; fi
functions=$(trap '' USR1 USR2 XCPU TERM; "${python[@]}" -m hpcai.submit.job) || exit 1 # hpcai/submit/job.sh
eval "$functions"
run_benchmark "${options[@]}" "$@"
