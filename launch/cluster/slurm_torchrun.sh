{# Becomes the torchrun of this node. #}
exec {{ interpreter }} -m torch.distributed.run \
{% for argument in job.arguments("gosgd-$SLURM_JOB_ID", "$head", "$port", "$SLURM_NODEID", "$SLURMD_NODENAME") %}
{{ '"' ~ argument ~ '"' if "$" in argument else argument }} \
{% endfor %}
-m gosgd {{ command }}
