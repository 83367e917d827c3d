{# Runs on each node before gosgd or torchrun starts. #}
{% if job.needs_gpu_check %}
{{ interpreter }} -m gosgd.launch.cluster.gpu_check || exit
{% endif %}
{% if elastic %}
# With --listen and --join, UCX would use only the IP interface of the job's address, and no InfiniBand.
if [ -z "${UCX_NET_DEVICES-}" ] &&
    ! grep -qs '^ *UCX_NET_DEVICES' /etc/ucx/ucx.conf ~/ucx.conf "${UCX_CONFIG_DIR-.}/ucx.conf" ucx.conf &&
    grep -qs ACTIVE /sys/class/infiniband/*/ports/*/state; then
    export UCX_NET_DEVICES=all
fi
{% endif %}
