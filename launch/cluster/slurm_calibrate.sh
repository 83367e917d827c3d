#!/bin/bash
# {{ job.describe() }}. Start it with: sbatch {{ (run ~ "/slurm.sh") | quote }}
#
# One task on each node starts torchrun. After a few minutes, the first node writes {{ job.cluster_file | quote }}.
{% include "slurm_options.sh" %}
run={{ run | quote }}
port={{ given.port or "$((20000 + SLURM_JOB_ID % 10000))" }}
export OMP_NUM_THREADS={{ job.limits.threads }}
{% include "slurm_environment.sh" %}

# shellcheck disable=SC2329  # called by the shells that srun starts
node() {
    {% filter indent(4, first=true) %}{% include "slurm_torchrun.sh" %}{% endfilter %}
}
head=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
export head port
export -f node

srun --export=ALL{{ " --cpus-per-task=" ~ cpus if cpus }} --kill-on-bad-exit=1 bash -c node
