"""The private names of torch that gosgd uses, because they have no public equivalent in all supported versions."""

import inspect
import math
import pkgutil
import re
import subprocess
import sys

import pytest
import torch
from support import private_names
from support.commands import ROOT, environment
from support.loop_jobs import summary, write_jobs
from support.private_names import short_name
from torch import nn

from gosgd.regularizers import Shade
from gosgd.utils.compile_with_fallback import check_compiler_cache

# Each table maps a reason to lines of the form `OWNER NAME...`, where OWNER is a module or class and NAME is in it.
CHECKS = {
    "a loop's check for mismatched collectives counts them": """
        torch._C._distributed_c10d.Backend _get_sequence_number_for_group""",
    "hang reports read the flight recorder, and recognize a DataLoader's functions in a stack": """
        torch._C._distributed_c10d _dump_fr_trace_json _dump_nccl_trace_json
        torch._C _set_worker_signal_handlers
        torch.utils.data._utils.worker _worker_loop
        torch.utils.data.dataloader._MultiProcessingDataLoaderIter _try_get_data""",
    "the memory estimate must not create a CUDA context in the launcher": """
        torch.optim.Optimizer _accelerator_graph_capture_health_check _cuda_graph_capture_health_check""",
    "the warning about a step that GradScaler skipped needs the expected scale": """
        torch.amp.GradScaler _init_scale _growth_tracker""",
    "a loop silences a false warning of torch about the order of steps": """
        torch.optim.lr_scheduler.LRScheduler _opt_called""",
    "regularizers reject reentrant checkpointing, which only this flag tells from no_grad": """
        torch._C _is_fwd_grad_enabled""",
    "the profiler must not record communication that outlives it": """
        torch.autograd _enable_record_function""",
    "the compiler's cache must belong to the user": """
        torch._inductor.runtime.cache_dir_utils default_cache_dir""",
}
"""Names that are used only for checks and diagnostics. Jobs still train if torch lacks them."""

REQUIRED = {
    "a resumed loop finds out whether its own DataLoader has begun again": """
        torch.utils.data.dataloader _BaseDataLoaderIter
        torch.utils.data.dataloader._BaseDataLoaderIter _num_yielded _index_sampler _collate_fn""",
    "nested batches and states; torch has no public pytree module": """
        torch.utils._pytree tree_any tree_flatten tree_leaves tree_map tree_map_only tree_unflatten""",
    "one kernel for many tensors; torch 2.10 has no other names for these": """
        torch _foreach_add_ _foreach_copy_ _foreach_zero_""",
    "base classes, from which the layers of other libraries also derive": """
        torch.nn.modules.batchnorm _BatchNorm
        torch.nn.modules.conv _ConvNd""",
    "weights become views of one vector, also tied ones and FSDP2's shards, without the hooks of setattr": """
        torch.nn.Module _parameters _buffers _non_persistent_buffers_set _apply
        torch.distributed.tensor.DTensor _local_tensor""",
    "writes, views and other owners of a tensor's memory are noticed without reading it": """
        torch.Tensor _version _is_view
        torch.UntypedStorage _cdata
        torch._C _storage_Use_Count""",
    "the checksum of a sparse tensor must not coalesce it": "torch.Tensor _values",
    "the customary way to take part in load_state_dict, and the versions in a state dict": """
        torch.nn.Module _load_from_state_dict _metadata""",
    "a callback at the end of a backward pass, and which pass is running": """
        torch.autograd.Variable _execution_engine.queue_callback
        torch._C _current_graph_task_id""",
    "regularizers notice activation checkpointing and freed graphs, and hide their own operations": """
        torch._C._autograd _top_saved_tensors_default_hooks _get_current_graph_task_keep_graph
        torch._C._FunctionBase _raw_saved_tensors
        torch _C _C.DisableTorchFunction""",
    "compiled code must notice the hooks of regularizers, in every thread": """
        torch._dynamo.config skip_nnmodule_hook_guards _config
        torch._dynamo reset_code_caches""",
    "the compiler is preloaded, its processes are limited, and its wrapper is left out of names": """
        torch _dynamo _inductor.config.compile_threads
        torch._dynamo.OptimizedModule _orig_mod""",
    "optimizers that handle loss scaling, and wrappers without hooks": """
        torch.amp.GradScaler _step_supports_amp_scaling
        torch.optim.Optimizer _optimizer_step_post_hooks""",
    "a copy of a DataLoader must not share its persistent workers": "torch.utils.data.DataLoader _iterator",
    "the operations behind torch.distributions get an update rule's own generator": """
        torch _standard_gamma _sample_dirichlet""",
    "a process group is aborted and forgotten, and its timeout is read": """
        torch._C _distributed_c10d
        torch.distributed.distributed_c10d _abort_process_group
        torch.distributed.ProcessGroup _get_backend _device_types""",
    "groups whose members change are built from backends": """
        torch.distributed.ProcessGroupGloo _Options _set_default_timeout
        torch.distributed.ProcessGroupGloo._Options _devices _threads _timeout""",
}

EXTRAS = {
    "`gosgd run` replaces the script's process groups with groups that survive a failure": """
        torch.distributed.ProcessGroup _register_backend _set_default_backend _set_group_desc _set_group_name
        torch.distributed.ProcessGroup _allgather_base _reduce_scatter_base
        torch.distributed.Work _source_rank
        torch._C._distributed_c10d AllgatherOptions
        torch.distributed.distributed_c10d _new_process_group_helper _world.pg_map _get_object_coll_device""",
    "objects are signed between pickling and sending": """
        torch.distributed.distributed_c10d _object_to_tensor _tensor_to_object""",
    "distributed checkpoints are repeated after a failure": """
        torch.distributed.checkpoint.state_dict_saver _save_state_dict
        torch.distributed.checkpoint.state_dict_loader _load_state_dict
        torch.distributed.checkpoint _async_thread_executor
        torch.distributed.checkpoint._async_thread_executor _ThreadBasedAsyncCheckpointExecutor""",
    "DDP's buckets and buffers must agree between a restarted worker and its peers": """
        torch.nn.parallel.DistributedDataParallel _assign_modules_buffers _sync_buffers _has_rebuilt_buckets
        torch.nn.parallel.DistributedDataParallel _ddp_params_and_buffers_to_ignore
        torch.distributed.Reducer _rebuild_buckets _get_zeros_like_grad_buckets""",
    "a restarted script skips the module calls, batches and updates of earlier steps": """
        torch.nn.Module _call_impl _compiled_call_impl _modules
        torch._dynamo eval_frame
        torch._dynamo.eval_frame _TorchDynamoContext
        torch._dynamo.eval_frame._TorchDynamoContext _torchdynamo_wrapper_id
        torch.amp.GradScaler _unscale_grads_
        torch.distributed.algorithms.join.Join _enable
        torch.optim.lr_scheduler.LRScheduler _is_initial
        torch.save _use_new_zipfile_serialization
        torch.utils.data.DataLoader _get_iterator _index_sampler
        torch.utils.data.dataloader _BaseDataLoaderIter
        torch.utils.data.dataloader._BaseDataLoaderIter _sampler_iter
        torch.utils.data._utils.fetch _MapDatasetFetcher
        torch.utils.data._utils pin_memory""",
    "the journal follows values through torch function modes": """
        torch._C _get_function_stack_at _len_torch_function_stack _pop_torch_function_stack _set_grad_enabled
        torch._C _push_on_torch_function_stack _len_torch_dispatch_stack
        torch._C _functorch.is_functorch_wrapped_tensor
        torch.ops.profiler _record_function_enter_new _record_function_exit""",
    "load balancing checks that samples are independent, and that no hook sees them": """
        torch.utils._python_dispatch TorchDispatchMode _disable_current_modes
        torch.utils._mode_utils no_dispatch
        torch._C DisableTorchFunctionSubclass
        torch.ops.aten _local_scalar_dense
        torch.ops.aten.add.Tensor _schema
        torch.autograd.function.FunctionMeta _backward_cls
        torch.Tensor _post_accumulate_grad_hooks
        torch.nn.Module _forward_hooks _forward_pre_hooks _backward_hooks _backward_pre_hooks
        torch.nn.modules.module _global_forward_hooks.values _global_forward_pre_hooks.values""",
    "load balancing times compilations, and runs some calls eagerly": """
        torch._dynamo utils convert_frame.FRAME_COMPILE_COUNTER
        torch._C._dynamo.eval_frame set_eval_frame _set_lru_cache""",
    "torch.compiler.disable would import Dynamo into every script": "torch._compile _disable_dynamo",
    "replicas are compared with one kernel for many tensors": "torch _foreach_norm",
}

NOT_IN_EVERY_TORCH = {
    "_torchdynamo_wrapper_id": torch.__version__ < "2.13",  # gosgd only sets this attribute, and never reads it
    "_dump_nccl_trace_json": not torch.distributed.is_nccl_available(),
    "_cuda_graph_capture_health_check": hasattr(torch.optim.Optimizer, "_accelerator_graph_capture_health_check"),
    "_accelerator_graph_capture_health_check": hasattr(torch.optim.Optimizer, "_cuda_graph_capture_health_check"),
}
"""Whether the installed torch may lack each of these names."""


def entries(table):
    """Return all (owner path, name) pairs of a table."""
    lines = (line.split() for text in table.values() for line in text.strip().splitlines())
    return [(owner, name) for owner, *names in lines for name in names]


def exists(owner, name):
    try:
        pkgutil.resolve_name(f"{owner}.{name}")
    except AttributeError, ImportError:
        try:  # instance attributes do not exist on the class, so search its source
            target = pkgutil.resolve_name(owner)
            return not inspect.ismodule(target) and bool(re.search(rf"\b{name}\b", inspect.getsource(target)))
        except AttributeError, ImportError, OSError, TypeError:
            return False
    return True


@pytest.mark.filterwarnings("ignore")  # importing torch's private modules emits warnings
def test_the_source_uses_the_listed_private_names_and_torch_has_them():
    listed = entries(CHECKS | REQUIRED | EXTRAS)
    names = {short_name(f"{owner}.{name}") for owner, name in listed}
    found = private_names.find(ROOT, names)
    new = {name: sorted(files) for name, files in found.items() if name not in names}
    assert not new, "use a public name, or list it above with a reason; if it is not torch's, add it to NOT_TORCH"
    assert names - set(found) == set(), "remove the names that are no longer used"
    assert [entry for entry in listed if not exists(*entry) and not NOT_IN_EVERY_TORCH.get(entry[1])] == []


def test_imports_attributes_and_strings_are_found(tmp_path):
    (tmp_path / "gossip").mkdir()
    (tmp_path / "gossip/module.py").write_text(
        "import torch.distributed as dist\n"
        "from torch._a import b\n"
        "from torch import _c as c\n"
        "class Own:\n"
        "    def _mine(self, other):\n"
        "        self._version = dist._d, c.e, other._f, self._inherited, getattr(other, '_g'), other._own\n"
        "        self._own = 1\n"
        "        return other._version, dist._mine, other._replace(), f'{other}_suffix'\n"
    )
    expected = {"_a.b", "_c", "_c.e", "_d", "_f", "_inherited", "_g", "_version", "_mine"}
    assert set(private_names.find(tmp_path, set())) == expected


WITHOUT_NAMES = """
import pkgutil, sys
import torch._dynamo, torch._inductor.runtime.cache_dir_utils
for owner, name in {names}:
    owner = pkgutil.resolve_name(owner)
    if hasattr(owner, name):
        delattr(owner, name)
from gosgd.launch.cli.main import main
sys.exit(main(sys.argv[1:]))
"""
REGULARIZERS = "regularizers=[{name: shade}, {name: reve}, {name: vcl}]"


@pytest.mark.slow
@pytest.mark.parametrize("job", ["built_in", "loop"])
@pytest.mark.parametrize("method", ["fully_sync", "persyn", "easgd", "downpour", "gosgd"])
@pytest.mark.in_ci("fully_sync-loop", "gosgd-built_in")
def test_jobs_train_without_the_names_that_serve_only_checks(tmp_path, method, job):
    write_jobs(tmp_path)
    options = [
        f"exchange={{method: {method}{', tau: 2' * (method == 'persyn')}}}",
        "run.dir=run",
        "train.steps=40",
        *[REGULARIZERS] * (job == "built_in"),
    ]
    command = [sys.executable, "-c", WITHOUT_NAMES.format(names=entries(CHECKS)), "train", f"{job}.yaml", *options]
    variables = environment() | {"TORCHINDUCTOR_CACHE_DIR": str(tmp_path / "cache")}
    process = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True)
    assert process.returncode == 0, process.stderr
    assert summary(tmp_path / "run")["loss"] < math.log(3)  # better than chance with three classes
    assert process.stderr.count("the check for mismatched collectives has failed") == (
        job == "loop" and method not in ("downpour", "gosgd")
    )


def test_checks_that_a_small_job_does_not_reach_also_do_without_their_names(monkeypatch, caplog):
    model = nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 2))
    shade, inputs = Shade(model), torch.randn(8, 4)
    monkeypatch.delattr("torch._C._is_fwd_grad_enabled")
    monkeypatch.delattr("torch._inductor.runtime.cache_dir_utils.default_cache_dir")
    with torch.no_grad():
        model(inputs)
    model(inputs)
    assert shade(torch.arange(8) % 2) > 0
    check_compiler_cache()
    assert "cannot check who owns" in caplog.text
