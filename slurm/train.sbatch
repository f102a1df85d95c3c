#!/bin/bash
# Trains from the newest checkpoint, and asks for another allocation if this one ends first.
#SBATCH --job-name=hpcai
#SBATCH --nodes=1
#SBATCH --ntasks-per-node=1
#SBATCH --time=1:00:00
#SBATCH --output=%x-%j.log
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=B:USR1@120

signals=; trap 'signals+=USR1,' USR1; trap 'signals+=USR2,' USR2; trap 'signals+=XCPU,' XCPU; trap 'signals+=TERM,' TERM
scheduler=slurm
python=(python)
site=slurm/site.sh
launcher=auto
max_restarts=100
elastic=${HPCAI_ELASTIC:-never}
options=()

site=${HPCAI_SITE:-$site}
if [[ -e $site || -n ${HPCAI_SITE-} ]]; then site=$(realpath -se -- "$site") || exit 2; . "$site"; fi
functions=$(trap '' USR1 USR2 XCPU TERM; "${python[@]}" -m hpcai.submit.job) || exit 1 # hpcai/submit/job.sh
eval "$functions"
run_training "${options[@]}" "$@"
