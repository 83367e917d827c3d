import lightning as L
import torch
from gosgd.trainers.integrations.lightning import GossipCallback
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


class Classifier(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(20, 64), nn.ReLU(), nn.Dropout(0.1), nn.Linear(64, 4))

    def training_step(self, batch, index):
        x, y = batch
        return nn.functional.cross_entropy(self.layers(x), y)

    def test_step(self, batch, index):
        x, y = batch
        self.log("accuracy", (self.layers(x).argmax(1) == y).float().mean(), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=1e-2)


L.seed_everything(0)
x = torch.randn(4000, 20)
y = x[:, :4].argmax(1)
train, test = TensorDataset(x[:3200], y[:3200]), TensorDataset(x[3200:], y[3200:])

gossip = GossipCallback(rho="auto")
trainer = L.Trainer(accelerator="cpu", devices=2, strategy="ddp", max_epochs=2, callbacks=[gossip])
model = Classifier()
trainer.fit(model, DataLoader(train, batch_size=32, shuffle=True))
accuracy = trainer.test(model, DataLoader(test, batch_size=100))[0]["accuracy"]  # of the consensus model
trainer.save_checkpoint("final.ckpt")  # worker 0 writes the consensus model
if trainer.is_global_zero:
    sent = gossip.exchange.stats()["sent"]
    print(f"consensus of {trainer.world_size} workers: accuracy {accuracy:.2f}, {sent} messages sent")
