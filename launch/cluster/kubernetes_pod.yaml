{# The template of the training pods, to which --pod-patch applies. #}
metadata:
  labels: {{ labels | tojson }}
spec:
{% if kind == "job" %}
  subdomain: "{{ name }}"
{% endif %}
{% if kind != "pytorchjob" %}
  restartPolicy: {{ "Always" if kind == "statefulset" else "Never" }}
{% endif %}
  terminationGracePeriodSeconds: {{ grace_s + 30 }}  # torchrun ends after its workers
  automountServiceAccountToken: false
  containers:
  - name: {{ "pytorch" if kind == "pytorchjob" else "node" }}
    image: {{ given.image | tojson }}
    workingDir: /storage
    command: ["sh", "/etc/gosgd/node.sh"]
    env:
    - name: OMP_NUM_THREADS
      value: "{{ job.limits.threads }}"
    - name: PYTHONSAFEPATH
      value: "1"
    - name: TORCH_ELASTIC_SHUTDOWN_TIMEOUT
      value: "{{ grace_s }}"
    - name: GOSGD_SECRET
      valueFrom:
        secretKeyRef:
          name: "{{ secret }}"
          key: secret
{% if has_secrets %}
    - name: GOSGD_CONFIG_SECRETS
      value: /etc/gosgd-options/config.secrets.json
{% endif %}
{% if kind == "pytorchjob" %}
    ports:
    - name: pytorchjob-port
      containerPort: {{ port }}
{% endif %}
    resources:
{% for amounts in ("requests", "limits") %}
      {{ amounts }}:
        cpu: "{{ job.cpus }}"
{# An estimate is no limit, at which the pod would be killed. #}
{% if given.memory or amounts == "requests" %}
        memory: "{{ memory }}"
{% endif %}
{% endfor %}
{% if job.gpus %}
        nvidia.com/gpu: {{ job.processes_per_node }}
{% endif %}
    volumeMounts:
    - name: shared-memory
      mountPath: /dev/shm
    - name: configuration
      mountPath: /etc/gosgd
    - name: storage
      mountPath: /storage
{% if has_secrets %}
    - name: options
      mountPath: /etc/gosgd-options
{% endif %}
  volumes:
  - name: shared-memory
    emptyDir:
      medium: Memory
      sizeLimit: {{ shared_mib }}Mi
  - name: configuration
    configMap:
      name: "{{ name }}"
  - name: storage
{% if given.storage_claim %}
    persistentVolumeClaim:
      claimName: "{{ given.storage_claim }}"
{% else %}
    emptyDir: {}
{% endif %}
{% if has_secrets %}
  - name: options
    secret:
      secretName: "{{ name }}-options"
{% endif %}
