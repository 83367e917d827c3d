{# Manifests for each --kind. API versions: core/v1, apps/v1, batch/v1, trainer.kubeflow.org/v1alpha1 (Kubeflow Trainer), and
kubeflow.org/v1 (Kubeflow Training Operator). #}
# {{ job.describe() }}.
#
{% for line in first_commands %}
{{ line if line.startswith("#") else "#   " ~ line }}
{% endfor %}
{% set namespace = " --namespace " ~ given.namespace if given.namespace else "" %}
# Follow it, and remove its pods at the end:
#   kubectl get pods{{ namespace }} && kubectl logs -f POD{{ namespace }}
#   kubectl delete -f {{ path | quote }}
#
# The image needs gosgd and all packages that the job imports.
{% if job.network == "nixl" or elastic %}
# The workers of different nodes talk through UCX. In a clone of gosgd, run: pip install '.[cluster]'
{% endif %}
# Relative paths start at /storage:
{% if given.storage_claim %}
# the claim {{ given.storage_claim }}, to which all pods must be able to write (ReadWriteMany).
{% elif keeps_results %}
# see the volumes of the pods.
{% else %}
# a folder that is deleted with its pod, checkpoints included; --storage-claim names a volume instead.
{% endif %}
{% if elastic and kind == "job" %}
# Add or remove pods while they train with:
#   kubectl patch job {{ name }}{{ namespace }} -p '{"spec": {"parallelism": N, "completions": N}}'
{% elif elastic %}
# Add or remove pods while they train with: kubectl scale statefulset {{ name }}{{ namespace }} --replicas=N
{% else %}
# If pods have several networks, set one with --pod-patch: NCCL_SOCKET_IFNAME, GLOO_SOCKET_IFNAME or UCX_NET_DEVICES.
{% if job.method_traits.survives_any_loss %}
# The number of pods is fixed. `gosgd launch kubernetes --elastic` writes a manifest that can be scaled.
{% endif %}
{% endif %}
{% macro metadata(suffix="") %}
  name: "{{ name }}{{ suffix }}"
{% if given.namespace %}
  namespace: "{{ given.namespace }}"
{% endif %}
  labels:
    app.kubernetes.io/name: gosgd
    app.kubernetes.io/instance: "{{ name }}"
{% endmacro %}
{% macro failure_policy() %}
completionMode: Indexed  # a new pod gets the index and the host name of the one that it replaces
{% if job.survives_node_loss or elastic %}
backoffLimitPerIndex: {{ failures_per_pod }}  # a broken node must not end the pods that still train
{% else %}
backoffLimit: {{ backoff_limit }}
{% endif %}
podFailurePolicy:  # evicted and deleted pods are replaced without limit
  rules:
  - action: Ignore
    onPodConditions: [{type: DisruptionTarget, status: "True"}]
  - action: Ignore
    onExitCodes: {containerName: node, operator: In, values: [{{ removed_code }}]}
{% endmacro %}
---
apiVersion: v1
kind: ConfigMap
metadata:
{{ metadata() }}
data:
  launch.yaml: {{ configuration | tojson }}
  node.sh: {{ script | tojson }}
{% if kind in ("job", "statefulset") %}
{% if elastic %}
{% set address_labels = {"app.kubernetes.io/name": "gosgd-address", "app.kubernetes.io/instance": name} | tojson %}
---
apiVersion: v1
kind: Service  # its cluster IP stays the same when the pod behind it is replaced
metadata:
{{ metadata("-address") }}
spec:
  selector: {{ address_labels }}
  ports:
  - name: store
    port: {{ port }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
{{ metadata("-address") }}
spec:
  replicas: 1
  strategy:
    type: Recreate  # two pods at once would be two stores
  selector:
    matchLabels: {{ address_labels }}
  template:
    metadata:
      labels: {{ address_labels }}
    spec:
      automountServiceAccountToken: false
{% for key, value in admission.items() %}
      {{ key }}: {{ value | tojson }}
{% endfor %}
      containers:
      - name: address
        image: {{ given.image | tojson }}
        command: ["python", "-m", "gosgd", "serve", "[$(POD_IP)]:{{ port }}"]
        env:
        - name: POD_IP
          valueFrom:
            fieldRef:
              fieldPath: status.podIP
        resources:
          requests:
            cpu: 100m
            memory: 512Mi
{% endif %}
---
apiVersion: v1
kind: Service
metadata:
{{ metadata() }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # the nodes find each other before any is ready
  selector: {{ labels | tojson }}
  ports:
  - name: torchrun
    port: {{ port }}
{% endif %}
{% if kind == "job" %}
---
apiVersion: batch/v1
kind: Job
metadata:
{{ metadata() }}
spec:
  completions: {{ job.nodes }}
  parallelism: {{ job.nodes }}
  {{ failure_policy() | indent(2) }}
  template: {{ pod }}
{% elif kind == "statefulset" %}
---
apiVersion: apps/v1
kind: StatefulSet  # its pods keep their number when they restart
metadata:
{{ metadata() }}
spec:
  serviceName: "{{ name }}"
  replicas: {{ job.nodes }}
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ labels | tojson }}
  template: {{ pod }}
{% elif kind == "trainjob" %}
---
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainingRuntime
metadata:
{{ metadata() }}
    trainer.kubeflow.org/framework: torch
spec:
  mlPolicy:
    numNodes: {{ job.nodes }}
    torch: {}  # since Kubeflow Trainer 2.2 only the TrainJob has numProcPerNode
  template:
    spec:
      replicatedJobs:
      - name: node
        template:
          metadata:
            labels:
              trainer.kubeflow.org/trainjob-ancestor-step: trainer
          spec:
            {{ failure_policy() | indent(12) }}
            template: {{ pod }}
---
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata:
{{ metadata() }}
spec:
  runtimeRef:
    apiGroup: trainer.kubeflow.org
    kind: TrainingRuntime
    name: "{{ name }}"
  trainer:
    numNodes: {{ job.nodes }}
    numProcPerNode: {{ job.workers_per_node }}
{% else %}
---
apiVersion: kubeflow.org/v1
kind: PyTorchJob
metadata:
{{ metadata() }}
spec:
  nprocPerNode: "{{ job.workers_per_node }}"
  runPolicy:
    backoffLimit: {{ backoff_limit }}
    cleanPodPolicy: Running  # the other pods of a failed job would keep their GPUs
  pytorchReplicaSpecs:
{% for role, count in (("Master", 1), ("Worker", job.nodes - 1)) if count %}
    {{ role }}:
      replicas: {{ count }}
      restartPolicy: OnFailure
      template: {{ pod }}
{% endfor %}
{% endif %}
