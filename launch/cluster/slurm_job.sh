#!/bin/bash
# {{ job.describe() }}. Start it with: sbatch {{ (run ~ "/slurm.sh") | quote }}
#
# One task on each node starts {{ "gosgd" if elastic else "torchrun" }}, which starts the workers. Before the time limit SLURM signals this script. It
# passes the signal on: the workers save and end, and the job returns to the queue. It continues from its checkpoints
# until the run is finished. A job that fails is not requeued.
{% include "slurm_options.sh" %}
run={{ run | quote }}
port={{ given.port or "$((20000 + SLURM_JOB_ID % 10000))" }}
export OMP_NUM_THREADS={{ job.limits.threads }}
{% set lone = " --kill-on-bad-exit=0 --no-kill" if job.survives_node_loss else " --kill-on-bad-exit=1" %}
step_options=(--export=ALL{{ " --cpus-per-task=" ~ cpus if cpus }}{{ lone if job.nodes > 1 }})
{% if elastic %}
# shellcheck disable=SC2329  # called by the shells that srun starts
begin_or_join() {
    if [[ $SLURM_NODEID = 0 ]]; then
        exec {{ interpreter }} -m gosgd {{ elastic.listen('"$address"') }}
    fi
    join_job
}
{% else %}
# With proctrack/linuxproc, a preemption also signals torchrun, which kills its workers after this time.
export TORCH_ELASTIC_SHUTDOWN_TIMEOUT={{ job.limits.grace_s | round(0, "ceil") | int }}
start_torchrun() {
{% if job.needs_gpu_check %}
    {% filter indent(4, first=true) %}{% include "prepare_node.sh" %}{% endfilter %}
{% endif %}
    {% filter indent(4, first=true) %}{% include "slurm_torchrun.sh" %}{% endfilter %}
}
{% endif %}

{% include "slurm_functions.sh" %}

# The nodes connect to the first one.
head=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
export run head port
{% if elastic %}

# The allocations of join.sh take part in the job as long as this file has its address.
export address=$head:$port
echo "$address" > "$run/address"
trap 'rm -f "$run/address"' EXIT
{% endif %}

{% if job.survives_node_loss %}
# With --no-kill SLURM only removes a failed node from the job. If this script ran there, nothing would pass on the
# signal or requeue the job. So every node asks once a minute whether the batch host still belongs to the running job.
export batch_host=$SLURMD_NODENAME
# shellcheck disable=SC2329  # called by the shells that srun starts
batch_host_has_failed() {
    local nodes
    nodes=$(squeue --noheader --jobs="$SLURM_JOB_ID" --states=RUNNING --format=%N) && [[ -n $nodes ]] || return 1
    nodes=$(scontrol show hostnames "$nodes") || return 1
    ! grep -qxF "$batch_host" <<< "$nodes"
}

# shellcheck disable=SC2329
signal_if_batch_host_fails() {
    while sleep 60; do
        if batch_host_has_failed; then
            kill -USR2 "$1"
        fi
    done
}

# shellcheck disable=SC2329
release_job_if_batch_host_has_failed() {
    batch_host_has_failed || return 0
    sleep {{ 60 + given.signal_before }}  # until the other nodes have noticed it too, and have saved
    batch_host_has_failed || return 0  # the job has been cancelled, or another node has released it
    if run_is_finished; then
        echo "job $SLURM_JOB_ID: $batch_host has failed; the run is finished"
        scancel "$SLURM_JOB_ID"
    else
        echo "job $SLURM_JOB_ID: $batch_host has failed; back to the queue"
        scontrol requeue "$SLURM_JOB_ID"
    fi
}
export -f run_is_finished batch_host_has_failed signal_if_batch_host_fails release_job_if_batch_host_has_failed

{% endif %}
# shellcheck disable=SC2329  # called by the shells that srun starts
{% if elastic %}
node() {
{% if job.survives_node_loss %}
    signal_if_batch_host_fails $$ &
    watcher=$!
    run_until_signal begin_or_join
    code=$?
    kill "$watcher" 2> /dev/null
    release_job_if_batch_host_has_failed
    return "$code"
{% else %}
    run_until_signal begin_or_join
{% endif %}
}
export -f begin_or_join wait_for node
{% else %}
# Runs on each node. The signal goes to the workers, which are children of torchrun: they save and end. torchrun
# ignores the signal, which would end it at once, and ends after its workers.
{% if job.survives_node_loss %}
# Without workers torchrun would wait 300 s for the other nodes, also for one that has failed, and is killed.
{% endif %}
node() {
    (trap '' USR2; start_torchrun) &
    torchrun=$!
{% set end = ' || kill -KILL "$torchrun" 2> /dev/null' if job.survives_node_loss else "" %}
    trap 'pkill -USR2 -P "$torchrun"{{ end }}' USR2 TERM
{% if job.survives_node_loss %}
    signal_if_batch_host_fails $$ &
    watcher=$!
    wait_for "$torchrun"
    code=$?
    kill "$watcher" 2> /dev/null
    release_job_if_batch_host_has_failed
    return "$code"
{% else %}
    wait_for "$torchrun"
{% endif %}
}
export -f start_torchrun wait_for node
{% endif %}

srun "${step_options[@]}" --output="$run/logs/slurm-%j-node-%n.log" --open-mode=append bash -c node &
step=$!

# srun passes the signal on to the tasks. It is repeated, because workers that are starting do not handle it yet.
# If SLURM ends the job (scancel, preemption), it signals the tasks itself: wait for them.
time_is_up=no
trap 'time_is_up=yes; while kill -USR2 "$step"; do sleep 5; done > /dev/null 2>&1 &' USR2
trap : TERM
wait_for "$step"
code=$?

if run_is_finished; then
    echo "job $SLURM_JOB_ID: the run is finished"
    exit 0
fi
# SLURM itself requeues a preempted job that ends in time, too, but holds it after five times.
if [[ $time_is_up = yes ]] || scontrol show job "$SLURM_JOB_ID" | grep -q 'PreemptTime=[0-9]'; then
    echo "job $SLURM_JOB_ID: time is up; back to the queue"
    scontrol requeue "$SLURM_JOB_ID"
fi
exit "$code"
