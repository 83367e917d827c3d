#!/bin/bash
# A sweep, with one task on one node for each run that has no result. Start it with: sbatch {{ script | quote }}
#
# Before the time limit SLURM signals this script. It passes the signal on: the workers save and end, and the task
# returns to the queue. A task that fails is not requeued. Each task updates the comparison when its run has ended.
#SBATCH --array=0-{{ names | length - 1 }}{{ "%" ~ given.parallel if given.parallel }}
#SBATCH --nodes=1
{% include "slurm_allocation.sh" %}
set -u
export PYTHONSAFEPATH=1  # folders in the working directory hide no modules

runs=(
{% for name in names %}
    {{ name | quote }}
{% endfor %}
)
run=${runs[$SLURM_ARRAY_TASK_ID]}
log={{ logs | quote }}/$run.log
# One task has the id of the array as its SLURM_JOB_ID, with which scontrol would requeue all tasks.
task=${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID
echo "task $task: see $log"

{% include "wait_for.sh" %}

{% if gpus %}
{{ interpreter }} -m gosgd.launch.cluster.gpu_check >> "$log" 2>&1 || exit
{% endif %}
# At the start of a preemption's GraceTime, SLURM signals job steps but not the batch script.
srun --export=ALL{{ " --cpus-per-task=" ~ cpus if cpus }} {{ interpreter }} {{ command }} "$run" >> "$log" 2>&1 &
step=$!
time_is_up=no
trap 'time_is_up=yes; kill -USR2 "$step"' USR2
trap : TERM
wait_for "$step"
code=$?

# The code is 0 for a finished run, and 1 for one that has failed or diverged.
if [[ $code -gt 1 ]]; then
    if [[ $time_is_up = yes ]] || scontrol show job "$task" | grep -q 'PreemptTime=[0-9]'; then
        echo "task $task: time is up; back to the queue"
        scontrol requeue "$task"
    fi
fi
exit "$code"
