"""A GAN with two models and two optimizers. Its critic also classifies the real samples."""

import torch
import torch.distributed as dist
from shared import notes
from shared.problem import BATCH, EPOCHS, FEATURES, TRAIN, Net, evaluate, is_main
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler


class Critic(nn.Module):
    def __init__(self):
        super().__init__()
        self.net, self.realness = Net(), nn.Linear(FEATURES, 1)

    def forward(self, real, fake):
        return self.net(real), self.realness(real), self.realness(fake)


dist.init_process_group("gloo")
torch.manual_seed(0)
maker = nn.Linear(FEATURES, FEATURES)
nn.init.constant_(maker.bias, 2.0)
maker, critic = DistributedDataParallel(maker), DistributedDataParallel(Critic())
maker_optimizer = torch.optim.SGD(maker.parameters(), lr=0.05)
groups = [{"params": critic.module.net.parameters()}, {"params": critic.module.realness.parameters(), "lr": 0.01}]
critic_optimizer = torch.optim.SGD(groups, lr=0.3)
sampler = DistributedSampler(TRAIN)
loader = DataLoader(TRAIN, BATCH, sampler=sampler)

for epoch in range(EPOCHS):
    sampler.set_epoch(epoch)
    for rows, x, y in loader:
        notes.batch(epoch, rows, critic_optimizer)
        fake = maker(torch.randn_like(x))

        critic_optimizer.zero_grad()
        logits, of_real, of_fake = critic(x, fake.detach())
        (cross_entropy(logits, y) + (of_real - 1).square().mean() + of_fake.square().mean()).backward()
        critic_optimizer.step()

        maker_optimizer.zero_grad()
        mismatch = (fake.mean(0) - x.mean(0)).square().sum()
        ((critic.module.realness(fake) - 1).square().mean() + mismatch).backward(inputs=list(maker.parameters()))
        maker_optimizer.step()

notes.same("the generator has learned the mean", maker.module.bias.abs().max().item() < 1)
notes.metric("model.pt", evaluate(critic.module.net))
notes.end(nn.ModuleList([maker, critic]), maker_optimizer, critic_optimizer)
if is_main():
    torch.save(critic.module.state_dict(), "model.pt")
dist.destroy_process_group()
