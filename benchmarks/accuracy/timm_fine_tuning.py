"""Fine-tuning of a timm model with one gosgd worker, beside a plain timm loop.

Both train on the same CIFAR-10 images, saved as PNG files, with the same hyperparameters. The plain loop uses timm's
model and optimizer and torchvision's data pipeline, so a seed gives it other batches and another initial classifier.
With --paired it gets those of gosgd, and neither flips images, so that only a real difference remains. As a control,
it also runs once without the pretrained weights.
"""

import statistics
import tempfile
from argparse import Namespace
from pathlib import Path
from typing import Any

import torch
from PIL import Image
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader

from benchmarks.common import command_line, report
from gosgd.configs import LoadedConfig, load
from gosgd.gossip.runtime.job import Job
from gosgd.trainers import models
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data import DATA
from gosgd.trainers.data.sampling.sample_order import SampleOrder, SamplerSpec
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.runner import Runner

_BATCH_SIZE = 16


def write_images(root: Path, given: Namespace) -> None:
    """Save the first images of CIFAR-10 in one folder per class."""
    raw = DATA.get("cifar10")(DATA.config("cifar10")(root=given.data_root))
    for split, samples in (("train", raw.train[: given.steps * _BATCH_SIZE]), ("test", raw.test[: given.test_images])):
        for number, (pixels, label) in enumerate(zip(*samples, strict=True)):
            folder = root / split / str(int(label))
            folder.mkdir(parents=True, exist_ok=True)
            Image.fromarray(pixels.permute(1, 2, 0).numpy()).save(folder / f"{number}.png")


def _job(root: Path, seed: int, given: Namespace) -> LoadedConfig[RunConfig]:
    overrides = [
        f"seed={seed}",
        f"model.path={given.model}",
        f"optimizer.lr={given.lr}",
        f"data={{name: image_folder, root: {root}, size: {given.size}, eval_batch_size: 100}}",
        f"data.augment.flip={'false' if given.paired else 'true'}",
        f"data.batch_size={_BATCH_SIZE}",
        "train.epochs=1",
        "train.sampling=sharded",
        "run={workers: 1, device: cpu, tensorboard: false, eval_at_start: false}",
    ]
    return load("finetune_images", overrides, RunConfig)


def with_gosgd(root: Path, seed: int, given: Namespace) -> float:
    """Return the test accuracy of the recipe `finetune_images` after one epoch."""
    loaded = _job(root, seed, given)
    with tempfile.TemporaryDirectory() as folder:
        directory = RunDirectory(folder)
        directory.prepare(loaded, workers=1)
        Runner(loaded.config, directory, Job.from_environment(), resume=False).work()
        directory.release()
        return float(directory.stored_summary()["accuracy"])


def with_timm(root: Path, seed: int, given: Namespace, pretrained: bool = True) -> float:
    """Return the test accuracy of a plain training loop after one epoch."""
    import timm.optim
    from torchvision import datasets, transforms

    torch.manual_seed(seed)
    model: Any = timm.create_model(f"hf-hub:{given.model}", pretrained=pretrained, num_classes=10)
    normalize = transforms.Normalize(model.pretrained_cfg["mean"], model.pretrained_cfg["std"])
    common = [transforms.Resize(given.size), transforms.ToTensor(), normalize]
    flip = transforms.RandomHorizontalFlip(0 if given.paired else 0.5)
    train = datasets.ImageFolder(root / "train", transforms.Compose([flip, *common]))
    test = datasets.ImageFolder(root / "test", transforms.Compose(common))
    order = None
    if given.paired:
        run = _job(root, seed, given).config
        order = (
            SampleOrder(len(train), _BATCH_SIZE, SamplerSpec(0, 1, seed, 0, run.train.sampling)).permutation(0).tolist()
        )
        torch.manual_seed(seed)
        initial: Any = models.build(run.model, (3, given.size, given.size), 10)
        model.get_classifier().load_state_dict(initial.timm_model.get_classifier().state_dict())
    optimizer = timm.optim.create_optimizer_v2(model, "adamw", lr=given.lr, weight_decay=0.01)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, given.steps)
    for images, labels in DataLoader(train, _BATCH_SIZE, shuffle=order is None, sampler=order):
        optimizer.zero_grad()
        torch.autograd.backward(cross_entropy(model(images), labels))
        optimizer.step()
        schedule.step()
    model.eval()
    with torch.no_grad():
        correct = sum(int((model(images).argmax(1) == labels).sum()) for images, labels in DataLoader(test, 100))
    return correct / len(test)


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("accuracy.timm_fine_tuning", __doc__)
    parser.add_argument("--data-root", default="data", help="folder with CIFAR-10")
    parser.add_argument("--model", default="timm/resnet18.a1_in1k", help="name on the Hub")
    parser.add_argument("--paired", action="store_true", help="use the same batches and initial classifier")
    parser.add_argument("--seeds", type=command_line.COUNT, default=5)
    parser.add_argument("--steps", type=command_line.whole(4), default=50)
    parser.add_argument("--size", type=command_line.COUNT, default=64, help="side of the resized images")
    parser.add_argument("--test-images", type=command_line.whole(50), default=500)
    parser.add_argument("--lr", type=command_line.above_zero, default=1e-3)
    given, found = command_line.begin(parser, arguments, seeds=1, steps=4, size=32, test_images=50)
    results: dict[str, list[float]] = {"gosgd": [], "timm": []}
    with tempfile.TemporaryDirectory(prefix="gosgd-timm-") as folder, command_line.mistakes(parser):
        root = Path(folder)
        write_images(root, given)
        for seed in range(given.seeds):
            results["gosgd"].append(with_gosgd(root, seed, given))
            results["timm"].append(with_timm(root, seed, given))
            report.progress(f"seed {seed}: gosgd {results['gosgd'][-1]:.1%}, timm {results['timm'][-1]:.1%}")
        results["timm, not pretrained"] = [with_timm(root, 0, given, pretrained=False)]
    rows = []
    for name, values in results.items():
        deviation = f"{statistics.stdev(values):.1%}" if len(values) > 1 else "-"
        rows.append([name, f"{statistics.fmean(values):.1%}", deviation, " ".join(f"{one:.1%}" for one in values)])
    print(report.table(["trainer", "accuracy", "standard deviation", "each seed"], rows))
    report.finish(given, found, results)


if __name__ == "__main__":
    report.run(main)
