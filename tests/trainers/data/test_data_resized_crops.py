"""Random resized crops of image files and of images in memory."""

import numpy as np
import pytest
import torch
from PIL import Image
from test_data_build import built, same, take

from gosgd.configs import load
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.augmentation import Augment, Crops, random_box
from gosgd.trainers.data.images.resized_crops import resized_crops
from gosgd.trainers.data.sampling.samples import TensorSource
from gosgd.trainers.solo import SoloTrainer


def test_crop_boxes_span_configured_scale_and_aspect_ratio_ranges():
    left, top, right, bottom = np.array([random_box(0.08, seed, 500, 375) for seed in range(2000)]).T
    assert (left.min(), top.min(), right.max(), bottom.max()) == (0, 0, 500, 375)
    areas, ratios = (right - left) * (bottom - top) / (500 * 375), (right - left) / (bottom - top)
    assert [areas.min(), areas.max(), ratios.min(), ratios.max()] == pytest.approx([0.08, 1, 3 / 4, 4 / 3], rel=0.05)
    assert random_box(0.9, 0, 1000, 30) == (480, 0, 520, 30)


def test_file_crops_span_full_image_and_are_independent_of_num_workers(tmp_path):
    for label in range(2):
        (tmp_path / str(label)).mkdir()
        pixels = np.full((50, 100, 3), label, np.uint8)
        pixels[..., 0] = np.arange(100)
        for number in range(10):
            Image.fromarray(pixels).save(tmp_path / f"{label}/{number}.png")
    options = {"name": "image_folder", "root": str(tmp_path), "size": 10, "normalize": False}
    options["augment"] = {"crop": 8, "min_area": 0.08, "flip": True}
    here, loaded = (take(built(**options, loader_workers=n).batches(rank=0, world_size=1, seed=0), 4) for n in (0, 1))
    assert same(here, loaded)
    x, y = (torch.cat(part) for part in zip(*here, strict=True))
    columns, labels, _ = (255 * x[:, :, 0]).round().unbind(1)
    assert labels[:, 0].tolist() == y.tolist()
    assert columns.min() < 10 and columns.max() > 90
    assert 20 < (columns[:, 0] > columns[:, -1]).sum() < 44


def test_in_memory_crop_matches_pillow():
    pixels = np.random.default_rng(0).integers(256, size=(20, 30), dtype=np.uint8)
    source = TensorSource(torch.tensor(pixels)[None, None], torch.tensor([0]))
    crops = Crops((1, 20, 30), Augment(crop=8, min_area=0.3))
    x, _ = resized_crops(source, crops, torch.tensor([0]), torch.tensor([[5], [0], [0]]))
    expected = Image.fromarray(pixels).crop(random_box(0.3, 5, 30, 20)).resize((8, 8), Image.Resampling.BILINEAR)
    np.testing.assert_allclose(x[0, 0].float(), np.array(expected), atol=1)


def test_each_shard_decodes_only_its_samples_and_mean_gradient_matches_unsharded(tmp_path):
    for number, pixels in enumerate(np.random.default_rng(0).integers(256, size=(20, 9, 9, 3), dtype=np.uint8)):
        (tmp_path / str(number % 2)).mkdir(exist_ok=True)
        Image.fromarray(pixels).save(tmp_path / f"{number % 2}/{number}.png")
    data = built(
        name="image_folder", root=str(tmp_path), size=4, batch_size=6, loader_workers=0, augment={"min_area": 0.3}
    )
    run = load("digits", ["train.grad_accum_steps=2"], RunConfig).config

    def gradient(shard):
        torch.manual_seed(0)
        model = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(48, 2))
        batches = data.batches(rank=0, world_size=1, seed=0)
        SoloTrainer(run, model, batches, data.device, shard=shard).step_at(0)
        assert len(next(batches)[0]) == 6 // shard.count
        return model[1].weight.grad

    torch.testing.assert_close(sum(gradient(Shard(index=index, count=2)) for index in (0, 1)) / 2, gradient(Shard()))
