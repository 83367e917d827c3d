"""A script whose two processes Lightning launches itself. It validates before training, and keeps an EMA."""

import os
from pathlib import Path

import lightning
import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import EMAWeightAveraging, LambdaCallback, ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader, SubsetRandomSampler, TensorDataset

from gosgd.extras.integrations.lightning import GossipCallback


class Line(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(4, 2)

    def training_step(self, batch, index):
        return nn.functional.cross_entropy(self.layer(batch[0]), batch[1])

    def validation_step(self, batch, index):
        self.log("loss", self.training_step(batch, index), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


lightning.seed_everything(0)
x = torch.randn(200, 4)
batches = DataLoader(TensorDataset(x, (x.sum(1) > 0).long()), batch_size=10)
averages = []
keep_average = LambdaCallback(
    on_train_epoch_end=lambda trainer, model: trainer.save_checkpoint(f"from-{os.getpid()}.ckpt"),
    on_train_end=lambda trainer, model: averages.append(model.layer.weight.detach().clone()),
)
callbacks = [GossipCallback(rho=0.5), EMAWeightAveraging(), keep_average, ModelCheckpoint("memory://kept")]
quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
trainer = lightning.Trainer(accelerator="cpu", devices=2, strategy="ddp", max_epochs=1, callbacks=callbacks, **quiet)
model = Line()
trainer.validate(model, batches, verbose=False)
trainer.fit(model, DataLoader(batches.dataset, batch_size=10, sampler=SubsetRandomSampler(range(200))))
shares = [None, None]
dist.all_gather_object(shares, set(trainer.train_dataloader.sampler))
assert not shares[0] & shares[1], "the workers train on the same samples"
weights = [None, None]
dist.all_gather_object(weights, model.layer.weight.tolist())
assert weights[0] == weights[1], "the callback that averages weights comes before the consensus"
assert len(list(Path().glob("from-*.ckpt"))) == 1, "every worker writes the file that the script names"
assert not Path("memory:").exists(), "a checkpoint for remote storage is in a local folder"
dist.all_reduce(averages[0])
# The final model is the mean of the workers' EMA weights, unaffected by late messages.
torch.testing.assert_close(model.layer.weight.detach(), averages[0] / 2)
if trainer.is_global_zero:
    print("sent", callbacks[0].exchange.stats()["sent"])
