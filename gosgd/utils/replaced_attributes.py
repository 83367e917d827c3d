"""Lists every third-party attribute that gosgd monkey-patches. `patches.patch` rejects unlisted attributes.

Each key is a module, or `module:Class` for a class, its subclasses and its instances. Each value is a space-separated
list of attribute names. A test checks that they exist in the installed libraries. The entries for `lightning` and
`tensorboard` also cover `pytorch_lightning` and `tensorboardX`.
"""

from types import ModuleType

REPLACED = {
    # ---- fault tolerance for process groups and distributed checkpoints
    "torch.distributed": "init_process_group destroy_process_group broadcast_object_list",
    "torch.distributed.distributed_c10d": (
        "init_process_group destroy_process_group broadcast_object_list _new_process_group_helper"
        " _object_to_tensor _tensor_to_object"
    ),
    "torch.distributed.checkpoint.state_dict_saver": "_save_state_dict",
    "torch.distributed.checkpoint.state_dict_loader": "_load_state_dict",
    "torch.distributed.checkpoint._async_thread_executor:_ThreadBasedAsyncCheckpointExecutor": "execute_save",
    # ---- detection of features that make a script fall back to plain torchrun behaviour
    "torch.distributed.algorithms.join:Join": "__enter__",
    "torch.distributed.fsdp": "fully_shard",
    "torch.distributed.fsdp:FullyShardedDataParallel": "__init__",
    "torch.distributed.optim.zero_redundancy_optimizer:ZeroRedundancyOptimizer": "__init__",
    "torch.multiprocessing": "spawn start_processes",
    "torch.multiprocessing.spawn": "spawn start_processes",
    "torch.cuda:CUDAGraph": "capture_begin",
    "deepspeed": "initialize",
    # ---- step tracking, load balancing, and skipping computation while a restarted script fast-forwards
    "torch": "save load set_autocast_enabled",
    "torch._dynamo.eval_frame:_TorchDynamoContext": "__call__",
    "torch.amp:GradScaler": "__init__ step _unscale_grads_",
    "torch.autograd": "backward grad",
    "torch.nn:Module": (
        "__init__ __setstate__ forward train zero_grad state_dict _load_from_state_dict _compiled_call_impl"
    ),
    "torch.nn.functional": "batch_norm",
    "torch.nn.parallel:DistributedDataParallel": "__init__ forward register_comm_hook _sync_buffers",
    "torch.nn.utils": "clip_grad_norm_",
    "torch.nn.utils.clip_grad": "clip_grad_norm_",
    "torch.optim:Optimizer": "zero_grad",
    "torch.optim.lr_scheduler:LRScheduler": "step",
    "torch.utils.data:DataLoader": "__iter__ _index_sampler",
    "torch.utils.data.dataloader:_BaseDataLoaderIter": "__next__",
    "torch.utils.data._utils.fetch:_MapDatasetFetcher": "fetch",
    # ---- keeping Accelerate, Transformers and Lightning in sync with the global step
    "accelerate:Accelerator": "backward gather prepare_model save_state",
    "accelerate.data_loader": "synchronize_rng_states",
    "accelerate.data_loader:DataLoaderDispatcher": "__iter__",
    "accelerate.data_loader:DataLoaderShard": "__iter__",
    "accelerate.state:AcceleratorState": "distributed_type",
    "accelerate.utils:ProjectConfiguration": "automatic_checkpoint_naming",
    "transformers.trainer": "get_last_checkpoint",
    "transformers.trainer:Trainer": (
        "train training_step get_batch_samples _run_epoch _finalize_training _get_num_items_in_batch _save_checkpoint"
        " _maybe_log_save_evaluate _load_from_checkpoint _load_optimizer_and_scheduler _load_callback_state"
    ),
    "transformers.trainer_callback:CallbackHandler": "on_train_begin on_step_end on_epoch_end on_log",
    "transformers.trainer_utils": "get_last_checkpoint",
    "lightning.pytorch:LightningModule": "training_step log",
    "lightning.pytorch:Trainer": "__init__",
    "lightning.pytorch.loops:_FitLoop": "run",
    "lightning.pytorch.loops:_TrainingEpochLoop": (
        "run on_advance_end update_lr_schedulers _should_check_val_fx _num_ready_batches_reached"
        " _broadcast_sigterm_tensor"
    ),
    "lightning.pytorch.strategies:Strategy": "pre_backward save_checkpoint remove_checkpoint _forward_redirection",
    "lightning.pytorch.trainer.connectors.logger_connector:_LoggerConnector": "update_train_step_metrics",
    "lightning.pytorch.trainer.connectors.signal_connector": "dist",
    "lightning.pytorch.trainer.connectors.signal_connector:_SignalConnector": "_sigterm_notifier_fn",
    # ---- resuming experiment logs after a restart
    "lightning.fabric.loggers:CSVLogger": "_get_next_version",
    "lightning.fabric.loggers:TensorBoardLogger": "_get_next_version",
    "lightning.fabric.loggers.csv_logs:_ExperimentWriter": "save _check_log_dir_exists",
    "lightning.pytorch.callbacks:ModelCheckpoint": "file_exists",
    "mlflow.tracking._tracking_service.client:TrackingServiceClient": "create_run log_batch log_metric log_param",
    "tensorboard.summary.writer.event_file_writer:EventFileWriter": "__init__ add_event",
    "wandb": "init",
    "wandb.sdk.wandb_run:Run": "log",
    # ---- suppressing file writes while a restarted script fast-forwards
    "builtins": "open",
    "io": "open",
    "os": "chdir link mkdir open remove rename replace rmdir symlink unlink",
    "safetensors.torch": "serialize_file",
    "shutil": "copyfile rmtree",
    "threading": "excepthook",
    # ---- optimizers in YAML-configured jobs
    "torch.optim:Adam": (
        "_step_supports_amp_scaling _accelerator_graph_capture_health_check _cuda_graph_capture_health_check"
    ),
}

OPTIONAL_ATTRIBUTES = {
    "_run_epoch": "with local steps, load balancing is off",
    "_finalize_training": "with load balancing, the final train_loss is not averaged over all ranks",
    "_accelerator_graph_capture_health_check": "its older name is replaced",
    "_cuda_graph_capture_health_check": "its newer name is replaced",
}
"""Attributes that some supported library versions lack, with the consequence. All other attributes are required."""


def is_listed(target: object, name: str) -> bool:
    """Return whether an attribute of a module, a class or an instance is in `REPLACED`."""
    owners = [owner for owner, names in REPLACED.items() if name in names.split()]
    if isinstance(target, ModuleType):
        return any(":" not in owner for owner in owners)
    if isinstance(target, type):
        return any(owner.endswith(f":{base.__name__}") for owner in owners for base in target.__mro__)
    return bool(owners)  # instances may be duck-typed, so their class is not checked
