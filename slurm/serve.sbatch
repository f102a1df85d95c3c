#!/bin/bash
# Answers requests from a checkpoint, in one allocation after another; the address is in the log.
#   sbatch --ntasks-per-node=2 slurm/serve.sbatch RUN --mesh tp=2 --host 0.0.0.0 --key-file FILE
# `scancel JOB` ends the service; `scancel --batch --signal=USR1 JOB` moves it to another allocation.
#SBATCH --job-name=hpcai-serve
#SBATCH --nodes=1
#SBATCH --ntasks-per-node=1
#SBATCH --time=1:00:00
#SBATCH --output=%x-%j.log
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=B:USR1@60

signals=; trap 'signals+=USR1,' USR1; trap 'signals+=USR2,' USR2; trap 'signals+=XCPU,' XCPU; trap 'signals+=TERM,' TERM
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
run_server "${options[@]}" "$@"
