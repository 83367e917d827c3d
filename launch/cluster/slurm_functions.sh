{# What a job shares with the allocations that join it. #}
{% include "slurm_environment.sh" %}

{% include "wait_for.sh" %}

run_is_finished() {
    local summary=$run/final/summary.json
    [[ $summary -nt $run/launch.yaml ]] && grep -q '"interrupted": false' "$summary"
}
{% if elastic %}

# shellcheck disable=SC2329  # called by the shells that srun starts
join_job() {
    {% filter indent(4, first=true) %}{% include "wait_for_job.sh" %}{% endfilter %}
    exec {{ interpreter }} -m gosgd {{ elastic.join('"$address"', '"$run/hosts/$SLURM_JOB_ID-$SLURM_NODEID"') }}
}

# shellcheck disable=SC2329
# Runs a function that becomes gosgd, and passes the first stop signal on to it.
run_until_signal() {
    (
        {% filter indent(8, first=true) %}{% include "prepare_node.sh" %}{% endfilter %}
        "$1"
    ) &
    launcher=$!
    trap 'trap : USR2 TERM; kill -USR2 "$launcher"' USR2 TERM
    wait_for "$launcher"
}
export -f run_is_finished join_job run_until_signal
{% endif %}
