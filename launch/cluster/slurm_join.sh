#!/bin/bash
# Adds nodes to the running job of slurm.sh. Start it with: sbatch --nodes=N {{ (run ~ "/join.sh") | quote }}
#
# The nodes leave the job before their own time limit, and when the allocation of slurm.sh ends.
{% include "slurm_options.sh" %}
run={{ run | quote }}
export OMP_NUM_THREADS={{ job.limits.threads }}
step_options=(--export=ALL{{ " --cpus-per-task=" ~ cpus if cpus }} --kill-on-bad-exit=0 --no-kill)

{% include "slurm_functions.sh" %}

if ! address=$(cat "$run/address" 2> /dev/null); then
    echo "job $SLURM_JOB_ID: got no $run/address, expected a running job of slurm.sh" >&2
    exit 2
fi
export run address
export -f wait_for

srun "${step_options[@]}" --output="$run/logs/slurm-%j-node-%n.log" --open-mode=append \
    bash -c 'run_until_signal join_job' &
step=$!
trap 'kill -USR2 "$step"' USR2
trap : TERM

# Without the first allocation these nodes would train on, and its next job would not continue from their weights.
while [[ $(cat "$run/address" 2> /dev/null) = "$address" ]] && kill -0 "$step" 2> /dev/null; do
    sleep 5
done
if ! run_is_finished; then
    kill -USR2 "$step" 2> /dev/null
fi
wait_for "$step"
