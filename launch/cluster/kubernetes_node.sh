{# The command of a training container, for every --kind. #}
rank={{ rank }}
{% include "prepare_node.sh" %}
{% if elastic %}
address={{ name }}-address:{{ port }}
train() {
    if [ "$rank" = 0 ]; then
        exec python -m gosgd {{ elastic.listen('"$address"') }}
    fi
    {% filter indent(4, first=true) %}{% include "wait_for_job.sh" %}{% endfilter %}
    exec python -m gosgd {{ elastic.join('"$address"', (job.folder ~ "/hosts/") | quote ~ '"$rank"') }}
}
{% else %}
train() {
    exec {{ torchrun }}
}
{% endif %}

# A pod that starts after the end of the training would wait for pods that are gone.
run_is_finished() {
    summary={{ (job.folder ~ "/final/summary.json") | quote }}
    stored={{ (job.folder ~ "/config.resolved.yaml") | quote }}
    grep -qs '"interrupted": false' "$summary" || return 1
    [ -e "$stored" ] || return 0
    # The summary may be that of a shorter job, which this one continues.
    [ -z "$(find "$stored" -newer "$summary")" ] &&
        python -m gosgd.launch.cluster.finished_run {{ job.folder | quote }} {{ file }}
}

saved_step() {
    { echo /step-0; find {{ (job.folder ~ "/checkpoints") | quote }} 2> /dev/null; } |
        sed -n 's|.*/step-\([0-9][0-9]*\)[^/]*$|\1|p' | sort -n | tail -n 1
}

{% include "wait_for.sh" %}

# The loss of another pod can make this one fail. If the job has made progress, the error may be a transient one, and is
# retried here. Only the other failures count towards the backoff limit.
removed=no
trap 'removed=yes; kill -TERM "$!"' TERM
while :; do
    if run_is_finished; then
        echo "the run is finished"
        break
    fi
    step=$(saved_step)
    [ "$removed" = no ] || break
    train &
    wait_for "$!"
    code=$?
    if [ "$code" = 0 ] || [ "$removed" = yes ]; then break; fi
    if run_is_finished; then break; fi
    [ "$(saved_step)" -gt "$step" ] || exit "$code"
    echo "training has failed after a new checkpoint, and starts again"
done
{% if kind == "statefulset" %}
[ "$removed" = no ] || exit "${code:-0}"
{% else %}

# With exit code 0, an evicted pod would count as complete and would not be replaced.
[ "$removed" = no ] || exit {{ removed_code }}
{% endif %}
{% if kind == "statefulset" or (kind == "job" and not keeps_results) %}

# A StatefulSet would restart a container that ends, and without a volume the results would end with it.
trap 'kill "$!"; exit 0' TERM
sleep infinity &
echo "done; the pods can be deleted"
wait $!
{% endif %}
