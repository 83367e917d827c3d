"""Custom data by `package.module:name`."""

import multiprocessing
from collections import UserList

import pytest
import torch
from pydantic import TypeAdapter
from support import lazy_archive
from support.batches import loader_processes, same, sizes, take, whole
from torch.utils.data import DataLoader, Dataset

from gosgd.trainers import tasks
from gosgd.trainers.data import DATA, build
from gosgd.trainers.data.batch import supports_pinned_memory
from gosgd.trainers.data.custom.custom_dataloader import copy_loader
from gosgd.trainers.data.map_style_dataset import load_batches
from gosgd.trainers.data.sampling.samples import as_batch

pytestmark = [
    pytest.mark.filterwarnings("ignore:This DataLoader will create"),
]
CONFIG = TypeAdapter(DATA.field())


def built(name, **options):
    return build(CONFIG.validate_python({"name": f"support.custom_data:{name}", **options}))


def test_a_single_dataset_is_split_into_disjoint_training_and_test_sets():
    data = built("squares", batch_size=4)
    assert (data.shape, data.classes, *sizes(data)) == ((2,), 4, 36, 4)
    train, test = (whole(half)[0][:, 0].tolist() for half in (data.train_eval_batches(), data.test_batches()))
    assert sorted(train + test) == list(range(40))
    assert whole(built("squares", test_fraction=0.5).test_batches())[0].shape == (20, 2)


def sets_with_an_unnamed_label():
    train, test = (UserList((torch.zeros(2), label) for label in labels) for labels in ([0, 1, 0, 1], [0, 2, 1, 0]))
    train.classes = ["cat", "dog"]
    test.classes, test.class_to_idx = ["dog", "cat"], {"dog": 0, "cat": 2}
    return train, test


def test_label_missing_from_class_to_idx_is_rejected():
    config = CONFIG.validate_python({"name": f"{__name__}:sets_with_an_unnamed_label", "batch_size": 2})
    with pytest.raises(ValueError, match=r"got class 1, expected one of 0, 2; .*class_to_idx"):
        whole(build(config).test_batches())


def test_a_random_split_by_the_users_function_is_the_same_in_all_workers():
    one, other = (whole(built("split_at_random", classes=5).test_batches())[0] for _ in range(2))
    assert torch.equal(one, other)


def test_extra_config_options_are_passed_to_dataset_constructor():
    data = built("Squares", batch_size=3, size=20, modulus=5)
    assert (data.classes, sizes(data)[0], data.batch_size) == (5, 18, 3)


def test_labeled_train_test_pair_infers_classes_and_supports_balanced_subset():
    data = built("pair", batch_size=4, train_samples=10)
    assert (data.shape, data.classes, *sizes(data)) == ((1,), 5, 10, 10)
    assert torch.bincount(whole(data.train_eval_batches())[1]).tolist() == [2] * 5


def test_plain_dataloader_keeps_its_batch_size_and_is_sharded_across_ranks():
    data = built("plain_loader")
    parts = [data.batches(rank=rank, world_size=2, seed=0, sampling="sharded") for rank in range(2)]
    drawn = whole([batch for part in parts for batch in take(part, part.steps_per_epoch)])[0][:, 0].tolist()
    assert data.batch_size == 6 and len(drawn) == len(set(drawn)) == 36


def test_batch_size_is_passed_to_data_factory_that_accepts_it():
    data = built("loaders", batch_size=5, classes=4)
    assert next(data.batches(rank=0, world_size=1, seed=0))[0].shape == (5, 2)


def test_data_factory_default_arguments_are_preserved_in_workers():
    """Workers read the serialized config, in which gosgd's own defaults are filled in and must not take precedence."""
    config = CONFIG.validate_python({"name": "support.custom_data:loaders", "classes": 4})
    data = build(CONFIG.validate_json(config.model_dump_json()))
    assert next(data.batches(rank=0, world_size=1, seed=0))[0].shape == (8, 2)


def test_uint8_images_are_divided_by_255():
    x, y = whole(built("images", batch_size=2).train_eval_batches())
    assert torch.allclose(x[:, 0, 0, 0], torch.tensor([0, 0.2, 0.4, 0.6])) and y.tolist() == [0, 1, 1, 0]


def test_train_samples_limit_applies_to_regression_data():
    small, large = (whole(built("quantities", train_samples=n).train_eval_batches())[1].tolist() for n in (5, 12))
    assert len(small) == 5 and set(small) < set(large)


def test_out_of_range_labels_in_dict_samples_are_rejected():
    with pytest.raises(ValueError, match=r"Sentences: got class 3, expected 0 \.\.\. 1"):
        as_batch({"input_ids": torch.zeros(2, 5), "labels": torch.tensor([0, 3])}, "Sentences", classes=2)


def test_example_batch_of_map_style_dataset_is_on_target_device():
    assert [part.device.type for part in built("images", batch_size=2).to("meta").example()] == ["meta", "meta"]


def test_data_factory_can_return_prebuilt_data_object():
    assert sizes(built("ready", samples=70))[0] == 70


@pytest.mark.slow
def test_dataloader_workers_are_seeded_reproducibly_and_exit():
    where = {"rank": 0, "world_size": 2, "seed": 5}
    data = built("Noisy", batch_size=4, loader_workers=2)
    state = torch.get_rng_state()
    stream = data.batches(**where)
    first = take(stream, 20)
    saved = stream.state_dict()
    later = take(stream, 7)
    assert len({float(x[0, 1]) for x, _ in first}) == 20
    assert same(take(data.batches(**where), 20), first)
    other = data.batches(**where)
    other.load_state_dict(saved)
    assert same(take(other, 7), later)
    assert not same(take(data.batches(**(where | {"rank": 1})), 20), first)
    assert torch.equal(torch.get_rng_state(), state)
    stream.close()
    other.close()
    assert not loader_processes()


def test_batches_are_independent_of_dataloader_worker_count():
    where = {"rank": 0, "world_size": 1, "seed": 5}
    one, three = (built("Noisy", batch_size=4, loader_workers=workers) for workers in (1, 3))
    assert same(take(one.batches(**where), 12), take(three.batches(**where), 12))


def test_abandoned_evaluation_shuts_down_dataloader_workers():
    data = built("squares", batch_size=2, eval_batch_size=2, loader_workers=2)
    batches = iter(data.train_eval_batches())
    next(batches)
    assert len(loader_processes()) == 2
    del batches
    assert not loader_processes()


@pytest.mark.slow
@pytest.mark.parametrize(("workers", "persistent"), [(0, False), (2, False), (2, True)])
def test_custom_sampler_determines_sample_order(workers, persistent):
    data = built("loaders", classes=4, workers=workers, persistent=persistent)
    assert (data.shape, *sizes(data), len([*data.test_batches(1)])) == ((2,), 24, 10, 1)
    streams = [data.batches(rank=rank, world_size=2, seed=1) for rank in range(2)]
    assert streams[0].steps_per_epoch == 3
    first = [next(streams[at % 2]) for at in range(12)]
    assert not same(first[::2], first[1::2])
    saved = streams[1].state_dict()
    later = take(streams[1], 5)
    assert len(whole(data.train_eval_batches())[1]) == 24 and len(whole(data.test_batches())[1]) == 10
    resumed = data.batches(rank=1, world_size=2, seed=1)
    assert same([next(resumed) for _ in range(6)], first[1::2])
    resumed.load_state_dict(saved)
    assert same(take(resumed, 5), later)
    for stream in (*streams, resumed):
        stream.close()
    assert not loader_processes()


def test_custom_batch_sampler_is_preserved():
    data = built("loader_with_batch_sampler", classes=4)
    drawn = take(data.batches(rank=0, world_size=1, seed=0), 8)
    assert data.batch_size == 7 and {len(y) for _, y in drawn} == {7}
    assert data.batches(rank=0, world_size=1, seed=0).steps_per_epoch == 4


def test_batch_sampler_subclass_without_base_class_attributes_yields_its_batches():
    stream = built("loader_with_grouped_batches", classes=4).batches(rank=0, world_size=1, seed=0)
    assert [len(y) for _, y in take(stream, 3)] == [3, 2, 3]


def test_evaluation_order_is_deterministic_and_preserves_rng_state():
    data = built("shuffled", classes=4)
    before = torch.get_rng_state()
    assert same([*data.test_batches()], [*data.test_batches()])
    assert torch.equal(torch.get_rng_state(), before)


def test_worker_init_fn_sees_original_dataset():
    x, _ = next(built("opened").batches(rank=0, world_size=1, seed=0))
    assert x.min() >= 1000


def test_token_ids_are_not_converted_and_are_evaluated_in_small_batches():
    assert next(built("texts").batches(rank=0, world_size=1, seed=0))[0].dtype == torch.long
    for evaluated, options in ((3, {}), (5, {"eval_batch_size": 5})):
        data = built("next_tokens", batch_size=3, test_fraction=0.5, **options)
        assert len(next(data.test_batches())[1]) == evaluated


def test_variable_length_samples_are_batched_by_custom_padding_collate_fn():
    data = built("padded", classes=40)
    assert len(whole(data.train_eval_batches())[1]) == 30 and next(data.test_batches())[0].shape == (4, 2)


def test_unevenly_divisible_iterable_dataset_gives_equal_steps_per_worker():
    data = built("measured_streams", batch_size=4, classes=3)
    assert [data.batches(rank=rank, world_size=2, seed=0).steps_per_epoch for rank in (0, 1)] == [4, 4]


def test_unsized_iterable_dataset_supports_steps_but_rejects_epochs():
    data = built("streams", batch_size=4, classes=3)
    stream = data.batches(rank=0, world_size=1, seed=0)
    assert len(take(stream, 25)) == 25
    with pytest.raises(ValueError, match=r"set train\.steps instead of train\.epochs"):
        _ = stream.steps_per_epoch
    resumed = data.batches(rank=0, world_size=1, seed=0)
    resumed.load_state_dict(stream.state_dict())
    assert same(take(resumed, 3), take(stream, 3))


def test_unsized_iterable_dataset_resumes_position_with_different_world_size():
    data = built("streams", batch_size=4, classes=3)
    four = [data.batches(rank=rank, world_size=4, seed=0) for rank in range(4)]
    assert len({value for stream in four for x, _ in take(stream, 2) for value in x.flatten().tolist()}) == 32
    two, joined = (data.batches(rank=1, world_size=2, seed=0) for _ in range(2))
    two.load_state_dict(four[0].state_dict())
    joined.join(4)
    for stream in (two, joined):
        assert next(stream)[0].flatten().tolist() == [33, 35, 37, 39]
    assert next(joined)[0].flatten().tolist() == [0, 2, 4, 6], "the next pass"


def test_worker_cycles_through_all_shards_of_iterable_dataset():
    """If each worker kept one shard, a fast worker's samples would be used more often than the others."""
    data = built("streams", batch_size=4, classes=3)
    for rank in range(2):
        drawn = whole(take(data.batches(rank=rank, world_size=2, seed=0), 10))[0]
        assert sorted(drawn.flatten().tolist()) == list(range(40))


def test_set_epoch_is_called_on_iterable_dataset():
    stream = built("turned_streams", batch_size=4, classes=3).batches(rank=0, world_size=1, seed=0)
    assert [int(x[0, 0]) for x, _ in take(stream, 21)][::10] == [0, 1, 2]


@pytest.mark.slow
@pytest.mark.parametrize("loader_workers", [0, 2])
@pytest.mark.parametrize("splits", ["nobody", "dataset", "loader"])
def test_iterable_dataset_is_partitioned_across_ranks_and_dataloader_workers(splits, loader_workers):
    data = built("stream_split_by", splits=splits, loader_workers=loader_workers, batch_size=4, classes=3)
    streams = [data.batches(rank=rank, world_size=3, seed=0) for rank in range(3)]
    drawn = [[next(stream) for _ in range(4)] for stream in streams]
    assert sorted(whole(batch for part in drawn for batch in part)[0].flatten().tolist()) == list(range(48))
    saved = streams[1].state_dict()
    later = take(streams[1], 3)
    resumed = data.batches(rank=1, world_size=3, seed=0)
    resumed.load_state_dict(saved)
    assert same(take(resumed, 3), later)
    assert sorted(whole(data.train_eval_batches())[0].flatten().tolist()) == list(range(48))


def test_iterable_dataset_is_not_split_when_shard_is_false():
    data = built("streams", batch_size=4, classes=3, shard=False)
    drawn = [whole(take(data.batches(rank=rank, world_size=2, seed=0), 2))[0] for rank in range(2)]
    assert drawn[0].flatten().tolist() == drawn[1].flatten().tolist() == list(range(8))


def test_iterable_dataset_sharding_is_logged_once(caplog):
    caplog.set_level("INFO")
    data = built("streams", batch_size=4, classes=3)
    for rank, incarnation in ((0, 0), (1, 0), (0, 1)):
        data.batches(rank=rank, world_size=2, seed=0, incarnation=incarnation)
    data.batches(rank=0, world_size=1, seed=0)
    assert [record.message for record in caplog.records] == [
        "Counting is split among 2 workers: worker r takes samples r, r + 2, ..., and the other parts in later epochs"
        " (set data.shard=false if it already shards itself by rank)"
    ]


@pytest.mark.skipif(torch.accelerator.is_available(), reason="needs a machine on which torch cannot pin memory")
@pytest.mark.parametrize("loader_workers", [0, 2])
def test_batches_for_a_gpu_go_through_pinned_memory(loader_workers):
    with pytest.warns(UserWarning, match="'pin_memory' argument is set as true but no accelerator is found"):
        next(load_batches(torch.arange(6), range(6), loader_workers, supports_pinned_memory(torch.device("cuda"))))


def test_pin_memory_is_disabled_without_gpu():
    assert next(iter(copy_loader(DataLoader(torch.arange(4), pin_memory=True)))).tolist() == [0]  # must not warn


def test_map_style_train_set_can_be_combined_with_iterable_test_set():
    data = built("mixed", batch_size=4, classes=5)
    assert sizes(data)[0] == 30 and len(whole(data.test_batches())[1]) == 7


def test_empty_training_loader_is_rejected():
    with pytest.raises(ValueError, match="training loader has no batches"):
        next(built("empty_stream", classes=3).batches(rank=0, world_size=1, seed=0))


@pytest.mark.parametrize(
    ("name", "options", "says"),
    [
        ("squares", {"batch_size": 0}, r"batch_size\n.*greater than or equal to 1"),
        ("squares", {"scale": 2}, "squares is not a function, so it takes no options; got scale"),
        (
            "Squares",
            {"sise": 2},
            r"Squares.*: got an unexpected keyword argument 'sise'; .*expected options that match the signature"
            r" \(size=40, modulus=4\)",
        ),
        ("squares", {"train_samples": 99}, "train_samples 99, expected at most 36"),
        (
            "squares",
            {"test_fraction": 0.99},
            "data.test_fraction 0.99 leaves no sample to train on in a data set of 40",
        ),
        ("pair", {"classes": 3}, r"class 4, expected 0 \.\.\. 2"),
        ("plain_loader", {"batch_size": 4}, "data.batch_size 4, but its DataLoader makes batches of 6; remove one"),
        ("loaders", {"classes": 4, "loader_workers": 3}, "loader_workers 3, but its DataLoader, .* has num_workers 0"),
        ("wrong", {}, r"wrong: got int, expected a Dataset, a DataLoader, or a pair"),
        ("Counting", {"classes": 3}, r"cannot hold out samples .* return \(train, test\)"),
        ("streams", {}, "cannot count the classes .* set data.classes"),
        ("streams", {"classes": 3, "train_samples": 3}, "data.train_samples needs a data set with random access"),
        ("Squares", {"size": 0}, "got a Squares without samples"),
        ("Squares", {"size": 20_000}, "cannot determine the classes of 18000 samples .* set data.classes"),
        ("Strings", {}, r"Strings: got batches of \(tuple, Tensor\), expected \(x, y\): a tensor"),
        ("Triples", {}, r"Triples: got batches of \(Tensor, Tensor, Tensor\), expected \(x, y\)"),
        ("Regression", {}, "got targets of type float64 .* expected one integer class per sample"),
        ("nothing", {}, "has no 'nothing'"),
    ],
)
def test_invalid_custom_data_is_rejected_with_reason(name, options, says):
    with pytest.raises(ValueError, match=says):
        tasks.build(None, built(name, **options))


def test_mismatched_sample_shapes_are_rejected_at_collation():
    data = built("Ragged", batch_size=4, classes=40)
    with pytest.raises(ValueError, match=r"Ragged: samples .* cannot be collated"):
        next(data.batches(rank=0, world_size=1, seed=0))


@pytest.mark.parametrize("name", ["squares", "streams"])
def test_out_of_range_labels_are_rejected_during_iteration(name):
    with pytest.raises(ValueError, match=r"got class [23], expected 0 \.\.\. 1"):
        next(built(name, batch_size=12, classes=2).batches(rank=0, world_size=1, seed=0))


def test_sharded_sampling_rejects_loader_without_random_access():
    with pytest.raises(ValueError, match="'sharded' needs a data set with random access"):
        built("loaders", classes=4).batches(rank=0, world_size=2, seed=0, sampling="sharded")


class Local(Dataset):
    """A dataset that cannot be pickled, because it holds a lambda."""

    def __init__(self):
        self.double = lambda value: 2 * value

    def __len__(self):
        return 8

    def __getitem__(self, index):
        return torch.tensor([self.double(float(index))]), index % 2


@pytest.mark.parametrize("lock", [False, True])
def test_dataloader_workers_use_fork_regardless_of_default_start_method(monkeypatch, lock):
    """Python 3.14 defaults to forkserver, but only forked workers share the dataset without a copy in /dev/shm."""
    default = multiprocessing.context._default_context
    monkeypatch.setattr(default, "_default_context", multiprocessing.get_context("forkserver"))
    monkeypatch.setattr(default, "_actual_context", None)
    monkeypatch.setattr(multiprocessing, "get_all_start_methods", lambda: ["forkserver", "spawn", "fork"])
    if lock:
        multiprocessing.RLock()  # creating a lock, as tqdm does, fixes the start method for the whole process
    source = Local()
    assert next(load_batches(source, [3], 1, pin_memory=False))[0].tolist() == [6.0]
    loader = copy_loader(DataLoader(source, 4, num_workers=1))
    assert next(iter(loader))[0].flatten().tolist() == [0.0, 2.0, 4.0, 6.0]


@pytest.mark.slow
def test_a_lazily_opened_file_is_opened_only_by_dataloader_workers(tmp_path):
    options = {
        "name": "support.lazy_archive:LazyArchive",
        "file": lazy_archive.write(tmp_path / "x.zip"),
        "loader_workers": 4,
    }
    data = build(CONFIG.validate_python(options))
    data.example()
    data.loader_queues()
    slices = data.batch_parts(seed=0)
    slices.begin(0)
    first_rows = slices.part(0, 4)
    batches = take(data.batches(rank=0, world_size=1, seed=0), 20)
    assert torch.equal(first_rows[0], batches[0][0][:4])
    assert (data.classes, len(whole(data.test_batches())[1])) == (2, 26)


def test_a_test_set_that_shares_a_lazily_opened_file_with_a_loader_does_not_open_it(tmp_path):
    options = {"name": "support.lazy_archive:with_sampler", "file": lazy_archive.write(tmp_path / "x.zip")}
    data = build(CONFIG.validate_python(options | {"classes": 2}))
    assert len(whole(take(data.batches(rank=0, world_size=1, seed=0), 4))[1]) == 64
