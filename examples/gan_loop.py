"""A GAN with two optimizers that learns points on a circle, in simulated time.

gosgd train examples/gan_loop.yaml
"""

import torch
from torch import nn
from torch.nn.functional import normalize, softplus


def mlp(inputs, outputs):
    return nn.Sequential(nn.Linear(inputs, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, outputs))


def main(worker, lr=1e-3, critic_steps=2):
    models = [mlp(4, 2).to(worker.device), mlp(2, 1).to(worker.device)]
    for_generator, for_critic = (torch.optim.Adam(model.parameters(), lr, (0.5, 0.9)) for model in models)
    fixed_noise = torch.randn(1000, 4, device=worker.device)

    def evaluate(models):
        points = models[0](fixed_noise)
        return {"radius_error": (points.norm(dim=1) - 1).abs().mean(), "center_error": points.mean(0).norm()}

    generator, critic = worker.attach(models, [for_generator, for_critic], evaluate=evaluate)
    for _ in worker.steps():
        fake = generator(torch.randn(64, 4, device=worker.device))
        for _ in range(critic_steps):
            real = normalize(torch.randn_like(fake))
            critic_loss = (softplus(-critic(real)) + softplus(critic(fake.detach()))).mean()
            for_critic.zero_grad()
            critic_loss.backward()
            for_critic.step()
        generator_loss = softplus(-critic(fake)).mean()
        for_generator.zero_grad()
        generator_loss.backward()
        for_generator.step()
        worker.log(critic_loss=critic_loss, generator_loss=generator_loss)
