#!/usr/bin/env bash
# All tests and benchmarks that need a GPU, in parts of less than ten minutes each; results and logs are written to $OUT.
#
#   OUT=results bash benchmarks/gpu/suite.sh                 all stages
#   OUT=results bash benchmarks/gpu/suite.sh about transport some of them
#   bash benchmarks/gpu/suite.sh --list
#
# PYTHON (default: python3): interpreter with torch for the GPU. WHEELS: folder of wheels to install first, for machines without
# a network. CIFAR: folder with the python batches of CIFAR-10; without it `training` uses digits. PACK=1 packs all files except
# JSON and PNG into one archive. QUICK=1 runs every stage at a tiny size, to check the stage itself.
# Skipped and failed stages are reported immediately and at the end; the exit code is then 1.

set -uo pipefail
OUT=$(realpath -m "${OUT:-gpu-results}") # relative to the working directory of the caller
WHEELS=${WHEELS:+$(realpath -m "$WHEELS")}
CIFAR=${CIFAR:+$(realpath -m "$CIFAR")}
cd "$(dirname "$0")/../.." || exit 1

STAGES=(about transport hosts methods progress memory exchange balanced scripts steps training language_model profile)
if [[ ${1:-} == --list ]]; then
    printf '%s\n' "${STAGES[@]}"
    exit 0
fi
CHOSEN=("$@")
[[ ${#CHOSEN[@]} -gt 0 ]] || CHOSEN=("${STAGES[@]}")
for stage in "${CHOSEN[@]}"; do
    if [[ " ${STAGES[*]} " != *" $stage "* ]]; then
        echo "got stage $stage, expected one of: ${STAGES[*]}" >&2
        exit 2
    fi
done

PYTHON=${PYTHON:-python3}
mkdir -p "$OUT"
export OMP_NUM_THREADS=1 PYTHONUNBUFFERED=1 TOKENIZERS_PARALLELISM=false GOSGD_TEST_GPU=1
export PYTHONPATH="$PWD${PYTHONPATH:+:$PYTHONPATH}"
if [[ -n ${WHEELS:-} ]]; then
    site=$(mktemp -d)
    "$PYTHON" -m pip install -q --no-index --no-deps --no-compile --no-cache-dir --target "$site" "$WHEELS"/*.whl || exit 1
    export PYTHONPATH="$site:$PYTHONPATH"
fi

# Options of the benchmarks, and overrides of the jobs, which come last and so replace those of a stage.
quick=(${QUICK:+--quick})
tiny=(${QUICK:+train.steps=10 run.eval_every=5 run.log_every=5})

worst=0
notes=()
note() {
    notes+=("$1")
    echo "$1"
}
# run NAME SECONDS COMMAND...: runs a command with a time limit and copies its output to $OUT/NAME.log.
run() {
    local name=$1 limit=$2 code began=$SECONDS
    shift 2
    echo "== $name: $*"
    timeout --signal=INT --kill-after=20 "$limit" "$@" 2>&1 | tee "$OUT/$name.log"
    code=${PIPESTATUS[0]}
    if ((code && code != ${ALSO_PASSES:-0})); then
        note "FAILED: $name (exit $code after $((SECONDS - began)) s), see $name.log"
        worst=1
    else
        echo "== $name: done in $((SECONDS - began)) s"
    fi
}
stage_of() {
    case $1 in
    tests/gossip/communication/* | */test_cuda_driver.py) echo transport ;;
    tests/system/*) echo hosts ;;
    */test_scripts_on_gpus.py | */test_jobs_on_gpus.py | */test_stand_in.py) echo scripts ;;
    *) echo methods ;;
    esac
}
# Runs the current stage's share of all tests with the marker `gpu`.
tests() {
    local file name
    for file in $(grep -rl --include 'test_*.py' 'mark\.gpu' tests | sort); do
        [[ $(stage_of "$file") == "$stage" ]] || continue
        name=$(basename "$file" .py)
        # pytest exits with 5 if all tests of the file are only for the emulator.
        ALSO_PASSES=5 run "$name" 540 "$PYTHON" -m pytest -q -p no:cacheprovider -ra -W default -m gpu "$file"
        for reason in "too few GPUs here" "nixl is not installed"; do
            if grep -q "$reason" "$OUT/$name.log"; then
                note "SKIPPED: $name, or some of it: $reason"
                worst=1
            fi
        done
    done
}

for stage in "${CHOSEN[@]}"; do
    case $stage in
    about)
        run about 120 "$PYTHON" - <<'PYTHON_END'
import importlib.util, os, shutil, sysconfig, torch
print("torch", torch.__version__, "cuda", torch.version.cuda, "devices", torch.cuda.device_count())
for index in range(torch.cuda.device_count()):
    about = torch.cuda.get_device_properties(index)
    peers = [torch.cuda.can_device_access_peer(index, o) for o in range(torch.cuda.device_count()) if o != index]
    print(index, about.name, f"{about.total_memory / 1e9:.0f} GB", "peer access:", peers or "no other device")
missing = [n for n in ("pydantic", "shtab", "tqdm", "packaging", "safetensors", "yaml", "pytest", "pytest_timeout", "hypothesis", "sklearn")
           if not importlib.util.find_spec(n)]
print("missing packages:", missing or "none")
triton = importlib.import_module("triton").__version__ if importlib.util.find_spec("triton") else None
headers = os.path.exists(os.path.join(sysconfig.get_paths()["include"], "Python.h"))
print("to compile with: triton", triton, "C compiler", shutil.which("cc") or shutil.which("gcc"), "Python.h", headers)
from gosgd.gossip.communication.transports.cuda_driver import Driver, DriverError
from gosgd.gossip.communication.transports.cuda_ipc import CudaIpc
device, page = torch.device("cuda", 0), torch.zeros(1 << 20)
for what, check in (("share memory through CUDA IPC", lambda: CudaIpc(device).make(1, torch.float32)),
                    ("page-lock host memory", lambda: Driver(device).lock(page.data_ptr(), page.nbytes))):
    try:
        check()
        print("can", what)
    except DriverError as error:
        print("cannot", what, error)
raise SystemExit(bool(missing))
PYTHON_END
        ;;
    transport)
        # Transport contract over CUDA IPC, including kills; mappings after the death of their owner.
        tests
        ;;
    hosts)
        # Separate job directories emulate hosts; members read GPU memory registered with NIXL.
        tests
        ;;
    methods)
        tests
        ;;
    progress)
        # Fails unless the consensus moves as far per step as with DDP, wherever the loop waits for its GPU.
        run progress 580 "$PYTHON" -m benchmarks.progress --device cuda --steps 150 --json "$OUT/gpu_progress.json" "${quick[@]}"
        ;;
    memory)
        run memory 300 "$PYTHON" -m benchmarks.gpu --parts memory --models 7m 25m --json "$OUT/gpu_memory.json" "${quick[@]}"
        ;;
    exchange)
        for model in 7m 25m; do
            run "exchange_$model" 280 "$PYTHON" -m benchmarks.gpu --parts exchange --models "$model" --workers 2 --rounds 8 \
                --also int8 auto auto-int8 --json "$OUT/gpu_exchange_$model.json" "${quick[@]}"
        done
        ;;
    balanced)
        # Fails unless the weights after a kill are those of one process. The sums need two GPUs to go through NCCL.
        run balanced 500 "$PYTHON" -m benchmarks.gpu --parts balanced --models 7m 25m --json "$OUT/gpu_balanced.json" "${quick[@]}"
        if grep -q "sums by gloo" "$OUT/balanced.log"; then echo "== balanced: NCCL was not checked, which needs two GPUs"; fi
        ;;
    scripts)
        # Unchanged scripts beside torchrun, with kills and nearly full memory. Two GPUs are needed, for some tests three.
        tests
        run script_memory 540 "$PYTHON" -m benchmarks.gpu.script_memory --json "$OUT/gpu_script_memory.json" "${quick[@]}"
        ;;
    steps)
        run trainer 200 "$PYTHON" -m benchmarks.gpu --parts trainer --json "$OUT/gpu_trainer.json" "${quick[@]}"
        if "$PYTHON" -c "import triton" 2>/dev/null; then
            run trainer_compiled 200 "$PYTHON" -m benchmarks.gpu --parts trainer --compile --json "$OUT/gpu_trainer_compiled.json" "${quick[@]}"
        else
            note "SKIPPED: the compiled trainer, which needs triton"
        fi
        run regularizers 150 "$PYTHON" -m benchmarks.gpu --parts regularizers --json "$OUT/gpu_regularizers.json" "${quick[@]}"
        ;;
    training)
        data=(data.name=digits data.batch_size=16)
        config=digits
        steps=400
        if [[ -n ${CIFAR:-} ]]; then
            config=cifar10
            data=("data.root=$CIFAR")
            steps=4000
        else
            note "SKIPPED: CIFAR-10 (set CIFAR to the folder of its python batches); digits instead"
        fi
        runs=()
        for method in "gosgd, rho: 0.1" "persyn, tau: 10" "easgd, tau: 10" "fully_sync" "balanced_sync" \
            "diloco, tau: 8, blocks: 4, overlap_steps: 2, compress: int4, outer_momentum: 0.5"; do
            name=${method%%,*}
            rm -rf "$OUT/run_$name"
            run "train_$name" 105 "$PYTHON" -m gosgd train "$config" --workers 4 "${data[@]}" "exchange={method: $method}" \
                "train={steps: $steps}" run.workers_per_device=4 run.eval_every=$((steps / 10)) run.checkpoint_every=0 \
                run.tensorboard=false "run.dir=$OUT/run_$name" "${tiny[@]}"
            [[ -s "$OUT/run_$name/workers/0/metrics.jsonl" ]] && runs+=("$OUT/run_$name")
        done
        run curves 60 "$PYTHON" -m gosgd report "${runs[@]}" --out "$OUT/gpu_training.html"
        ;;
    language_model)
        run optimizers 180 "$PYTHON" -m benchmarks.gpu --parts optimizers --rounds 5 --steps 20 --json "$OUT/gpu_optimizers.json" "${quick[@]}"
        runs=()
        for variant in "adamw none" "muon none" "muon int8"; do
            read -r optimizer compress <<<"$variant"
            name=gpt_${optimizer}_$compress
            rm -rf "$OUT/run_$name"
            run "train_$name" 110 "$PYTHON" -m gosgd train gpt --workers 4 "optimizer.name=$optimizer" exchange.rho=auto \
                "exchange.compress=$compress" run.workers_per_device=4 run.checkpoint_every=0 run.tensorboard=false \
                "run.dir=$OUT/run_$name" "${tiny[@]}"
            [[ -s "$OUT/run_$name/workers/0/metrics.jsonl" ]] && runs+=("$OUT/run_$name")
        done
        run gpt_curves 60 "$PYTHON" -m gosgd report "${runs[@]}" --out "$OUT/gpu_language_model.html"
        ;;
    profile)
        rm -rf "$OUT/run_profile"
        run profile 120 "$PYTHON" -m gosgd train digits --workers 2 run.workers_per_device=2 run.tensorboard=false \
            "exchange={method: gosgd, rho: 1.0}" "train={steps: 60, precision: bf16, profile: {start: 30, steps: 5}}" \
            "run.dir=$OUT/run_profile"
        for range in data forward backward optimizer exchange; do
            grep -q "\"name\": \"$range\"" "$OUT/run_profile/profile/worker-0.pt.trace.json" 2>/dev/null || {
                note "FAILED: profile has no range $range"
                worst=1
            }
        done
        gzip -c "$OUT/run_profile/profile/worker-0.pt.trace.json" >"$OUT/trace.json.gz" 2>/dev/null || true
        ;;
    esac
done

if [[ ${PACK:-} == 1 ]]; then
    (
        cd "$OUT" || exit
        mkdir -p rest
        for file in *; do
            case $file in *.json | *.png | *.tar.gz | rest) ;; *) mv "$file" rest/ ;; esac
        done
        tar -czf "rest-${CHOSEN[0]}.tar.gz" rest && rm -r rest
    )
fi
echo
echo "== stages: ${CHOSEN[*]}"
if ((${#notes[@]})); then printf '%s\n' "${notes[@]}"; else echo "all stages passed"; fi
exit $worst
