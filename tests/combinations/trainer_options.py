"""The options that are tested in combination, and the pairs of them that gosgd must reject."""

BASE = {
    "name": "tiny",
    "data.name": "table",
    "data.path": "train.npz",
    "data.test_path": "test.npz",
    "data.batch_size": 8,
    "model.name": "tiny_components:network",
    "optimizer.schedule": {"name": "tiny_components:interrupting_schedule"},
    "train.steps": 17,
    "run.workers": 2,
    "run.eval_every": 3,
    "run.restarts": 0,
    "run.grace_s": 300,
    "run.tensorboard": False,
}


def method(name, **options):
    return {f"exchange.{key}": value for key, value in {"method": name, **options}.items()}


ON_TEST_DATA = {"data.held_out": "test", "run.allow": ["selection_on_test_data"]}
"""The reference computation trains on all training samples, and evaluates on the test set."""

DIMENSIONS = {
    "method": {
        "matrix": method("matrix", tau=2, schedule="tiny_components:lazy_ring"),
        "push_sum": method("matrix", tau=2, schedule="tiny_components:column_stochastic"),
        "persyn": method("persyn", tau=2),
        # The `compress` dimension may override this.
        "diloco": method("diloco", tau=2, outer_momentum=0.5, compress="int4"),
        "fully_sync": method("fully_sync"),
        "balanced_sync": method("balanced_sync", split="equal"),
        "easgd": method("easgd", tau=2),
        "async_easgd": method("easgd", tau=2, mode="async"),
        "downpour": method("downpour", n_fetch=2, n_push=2),
        "gosgd": method("gosgd", rho=0.5),
        "async_diloco": method("async_diloco", period=2),
        "p2p": method("p2p"),
        "none": method("none"),
    },
    "overlap": {None: {}, "overlap1": {"exchange.overlap_steps": 1}, "overlap2": {"exchange.overlap_steps": 2}},
    "streaming": {None: {}, "blocks": {"exchange.blocks": 3}},
    "compress": {None: {}, **{name: {"exchange.compress": name} for name in ("int8", "modulo")}},
    "rule": {
        None: {},
        "tracking": {"exchange.rule": "gosgd:GradientTracking"},
        "choco": {"exchange.rule": {"name": "gosgd:ChocoSign", "start": "weights"}},
        "scaffold": {"exchange.rule": "gosgd:Scaffold"},
        "merge": {"exchange.rule": "support.merge_rules:Clipped"},
    },
    "regularizer": {
        None: {},
        "shade": {"regularizers": [{"name": "shade", "weight": 0.01}, {"name": "edm", "groups": 2}]},
        "vcl": {"regularizers": [{"name": "vcl"}, {"name": "mean_square"}]},
        "reve": {"regularizers": [{"name": "reve", "weight": 0.01}]},
        "critic": {"regularizers": [{"name": "mutual_information", "weight": 0.01, "hidden": 8}]},
    },
    "precision": {None: {}, "bf16": {"train.precision": "bf16"}, "fp16": {"train.precision": "fp16"}},
    "accumulation": {None: {}, "accumulate": {"train.grad_accum_steps": 2}},
    "partition": {
        None: {},
        "iid": {"data.partition": {"name": "iid"}},
        "dirichlet": {"data.partition": {"name": "dirichlet", "alpha": 0.5}},
        "own": {"data.partition": {"name": "own"}, "data.name": "tiny_components:own_shard"},
    },
    "personal": {None: {}, "local_head": {"exchange.local": ["head.*"]}, "local_stem": {"exchange.local": ["stem.*"]}},
    "frozen": {
        None: {},
        "frozen_stem": {"train.freeze": ["stem"]},
        "frozen_head": {"train.freeze": ["head"]},
        "frozen_statistics": {"train.freeze": ["stem"], "train.freeze_batch_norm": True},
    },
    "groups": {None: {}, "groups": {"optimizer.groups": [{"match": "body.*", "lr": 0.01, "weight_decay": 0.1}]}},
    "monitor": {
        None: {},
        "best": {"train.monitor.metric": "loss", **ON_TEST_DATA},
        "patience": {"train.monitor.patience": 2, **ON_TEST_DATA},
    },
    "warm_start": {
        None: {},
        "from_file": {"train.init_from": "source.pt"},
        "from_run": {"train.init_from": "source"},
        "keep_encoding": {"train.init_from": "source", "train.keep_encoding": True},
    },
    "replication": {None: {}, "replicate": {"train.replicate": 2}},
    "time": {
        None: {},
        "simulated": {"simulate": {"step_time": [1, 1.5], "jitter": 0.3, "bandwidth": "1kB/s"}},
        "nodes": {"simulate": {"step_time": 1, "bandwidth": "1kB/s", "workers_per_node": 2}, "run.workers": 4},
    },
    "task": {None: {}, "regression": {"task.name": "regression", "model.outputs": 1}},
    "model": {
        None: {},
        "batch_norm": {"model.batch_norm": True},
        "dropout": {"model.dropout": 0.2},
        "factored": {"model.factored": True},
    },
    "optimizer": {
        "sgd": {"optimizer.name": "sgd", "optimizer.lr": 0.1, "optimizer.momentum": 0.5},
        "adamw": {"optimizer.name": "adamw", "optimizer.lr": 0.03},
    },
    "interruption": {"at_evaluation": {}, "at_exchange": {}, "at_both": {}, "at_end": {}},
}
"""For each dimension, the config overrides of each value. The first value is the default, and None means off."""

PINNED = [
    {"method": "persyn", "replication": "replicate", "regularizer": "shade", "model": "dropout", "task": "regression"},
    {"method": "balanced_sync", "regularizer": "critic", "model": "batch_norm", "monitor": "patience"},
    {
        "method": "diloco",
        "streaming": "blocks",
        "overlap": "overlap2",
        "replication": "replicate",
        "model": "batch_norm",
    },
]
"""Extra rows that CI always runs, because no other test resumes state that differs between a worker's processes."""

INTERRUPTED_STEP = {"at_evaluation": 3, "at_exchange": 4, "at_both": 6}
SYNCHRONOUS = {"matrix", "push_sum", "persyn", "diloco", "fully_sync", "balanced_sync", "easgd"}


def levels(dimension, *values, but=()):
    """Return (dimension, value) pairs for `values`, or by default for all values except None and those in `but`."""
    return [(dimension, value) for value in values or DIMENSIONS[dimension] if value and value not in but]


CONFLICTS = [
    (levels("overlap"), levels("method", but=["matrix", "push_sum", "persyn", "diloco"])),
    (levels("overlap"), levels("rule", but=["choco"])),
    (levels("streaming"), levels("method", but=["matrix", "persyn", "diloco", "gosgd"])),
    (levels("streaming"), levels("rule", but=["choco"])),
    (levels("compress"), levels("method", but=["matrix", "persyn", "diloco", "gosgd"])),
    (levels("compress", "modulo"), levels("method", "persyn", "diloco")),
    (levels("compress", "modulo"), levels("rule", "choco", "scaffold")),
    (levels("rule", but=["merge"]), levels("method", but=["matrix"])),
    (levels("rule", "merge"), levels("method", but=["gosgd"])),
    (levels("personal"), levels("method", "fully_sync", "balanced_sync")),
    (levels("personal"), levels("replication")),
    (levels("personal"), levels("monitor")),
    (levels("partition"), levels("method", "balanced_sync")),
    (levels("replication"), levels("method", "balanced_sync")),
    (levels("task", "regression"), levels("partition", "dirichlet")),
    (levels("task", "regression"), levels("regularizer", "reve", "critic")),
]
"""Each level in the first list must be rejected together with each level in the second. All other jobs must train."""
