{# The options of sbatch and the set-up, which all scripts share. #}
#SBATCH --job-name={{ job_name }}
#SBATCH --ntasks-per-node=1
{% for option, value in [("cpus-per-task", cpus), ("mem", memory), ("gpus-per-node", gpus_per_node)] if value %}
#SBATCH --{{ option }}={{ value }}
{% endfor %}
{% for option in ("time", "partition", "account") if given[option] is not none %}
#SBATCH --{{ option }}={{ given[option] }}
{% endfor %}
{% if resumes %}
#SBATCH --signal=B:USR2@{{ given.signal_before }}
#SBATCH --requeue
{% endif %}
#SBATCH --open-mode=append
#SBATCH --output={{ output | quote }}
#SBATCH --chdir={{ folder | quote }}
{% for option in site_options %}
#SBATCH {{ option }}
{% endfor %}

{% for line in given.setup %}
{{ "source " ~ files[line] | quote if line in files else line }}
{% endfor %}
