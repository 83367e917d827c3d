{# The options of sbatch and the set-up, which a job shares with the allocations that join it. #}
#SBATCH --nodes={{ job.nodes }}
{% if job.survives_node_loss or elastic %}
#SBATCH --no-kill
{% endif %}
{% include "slurm_allocation.sh" %}
{% if job.network == "nixl" or elastic %}
# The workers of different nodes talk through UCX. In a clone of gosgd, run with this Python: pip install '.[cluster]'
{% endif %}
{% if job.network in ("nixl", "process group") and not elastic %}
# If nodes have several networks, name the fast one (`ip -brief address` lists them):
{% if job.network == "nixl" %}
# export UCX_NET_DEVICES=mlx5_0:1
{% endif %}
{% if job.method_traits.steps_together %}
# export {{ "NCCL_SOCKET_IFNAME=ib0" if job.gpus else "GLOO_SOCKET_IFNAME=ib0" }}
{% endif %}
{% endif %}
