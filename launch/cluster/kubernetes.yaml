{# Manifests for each --kind. API versions: core/v1 and apps/v1, trainer.kubeflow.org/v1alpha1 (Kubeflow Trainer), and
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
{% else %}
# a folder that is deleted with its pod, checkpoints included; --storage-claim names a volume instead.
{% endif %}
{% if elastic %}
# Add or remove pods while they train with: kubectl scale statefulset {{ name }}{{ namespace }} --replicas=N
{% else %}
# If pods have several networks, name the fast one in env: NCCL_SOCKET_IFNAME, GLOO_SOCKET_IFNAME or UCX_NET_DEVICES.
{% if job.method_kind.survives_any_loss %}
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
{% set labels = {"app.kubernetes.io/name": "gosgd", "app.kubernetes.io/instance": name} | tojson %}
{% macro pod(container, command) %}
terminationGracePeriodSeconds: {{ grace_s + 30 }}  # torchrun ends after its workers
automountServiceAccountToken: false
containers:
- name: {{ container }}
  image: {{ given.image | tojson }}
  workingDir: /storage
  command: {{ command | tojson }}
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
{% if kind == "pytorchjob" %}
  ports:
  - name: pytorchjob-port
    containerPort: {{ port }}
{% endif %}
  resources:
{% for amounts in ("requests", "limits") %}
    {{ amounts }}:
      cpu: "{{ cpus }}"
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
{% endmacro %}
---
apiVersion: v1
kind: ConfigMap
metadata:
{{ metadata() }}
data:
  launch.yaml: {{ configuration | tojson }}
{% if kind == "statefulset" %}
  node.sh: |
{% if elastic %}
    address={{ name }}-address:{{ port }}
    pod=${HOSTNAME##*-}
    begin_or_join() {
        if [ "$pod" = 0 ]; then
            exec python -m gosgd {{ elastic.listen('"$address"') }}
        fi
        {% filter indent(8, first=true) %}{% include "wait_for_job.sh" %}{% endfilter %}
        exec python -m gosgd {{ elastic.join('"$address"', (job.folder ~ "/hosts/") | quote ~ '"$pod"') }}
    }
    begin_or_join &
    launcher=$!
    removed=no
    trap 'removed=yes; kill -TERM "$launcher"' TERM
    # A StatefulSet restarts every container that ends. So this script ends after a failure, and waits after success.
    # A signal interrupts `wait`: repeat it until the process has ended. The last call returns its exit code.
    while wait "$launcher"; kill -0 "$launcher" 2> /dev/null; do :; done
    wait "$launcher" || exit
    [ "$removed" = no ] || exit 0
{% else %}
    {{ shell_command }} &
    torchrun=$!
    trap 'kill -TERM "$torchrun"' TERM
    # A StatefulSet restarts every container that ends. So this script ends after a failure, and waits after success.
    # A signal interrupts `wait`: repeat it until the process has ended. The last call returns its exit code.
    while wait "$torchrun"; kill -0 "$torchrun" 2> /dev/null; do :; done
    wait "$torchrun" || exit
{% endif %}
    echo "done; the pods can be deleted"
    trap 'kill "$!"; exit 0' TERM
    sleep infinity &
    wait $!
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
  selector: {{ labels }}
  ports:
  - name: torchrun
    port: {{ port }}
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
    matchLabels: {{ labels }}
  template:
    metadata:
      labels: {{ labels }}
    spec:
      restartPolicy: Always
      {{ pod("node", ["sh", "/etc/gosgd/node.sh"]) | indent(6) }}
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
            backoffLimit: 1000000  # evicted pods and restarted containers count; the default is 6
            template:
              spec:
                restartPolicy: OnFailure
                {{ pod("node", torchrun) | indent(16) }}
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
    cleanPodPolicy: None
  pytorchReplicaSpecs:
{% for role, count in (("Master", 1), ("Worker", job.nodes - 1)) if count %}
    {{ role }}:
      replicas: {{ count }}
      restartPolicy: OnFailure
      template:
        metadata:
          labels: {{ labels }}
        spec:
          {{ pod("pytorch", torchrun) | indent(10) }}
{% endfor %}
{% endif %}
