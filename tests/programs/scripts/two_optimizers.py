"""Train an adversarial autoencoder with Accelerate, with an optimizer for it and one for its critic."""

import torch
from accelerate import Accelerator
from torch import nn
from torch.nn import functional

EPOCHS, STEPS, BATCH = 4, 480, 16


class Networks(nn.Module):
    def __init__(self):
        super().__init__()
        self.encoder = nn.Sequential(nn.Linear(16, 32), nn.GELU(), nn.Linear(32, 4))
        self.decoder = nn.Sequential(nn.Linear(4, 32), nn.GELU(), nn.Linear(32, 16))
        self.critic = nn.Sequential(nn.Linear(4, 32), nn.GELU(), nn.Linear(32, 1))


def main():
    torch.manual_seed(0)
    mixing = torch.randn(4, 16) / 2
    training, held_out = (
        torch.randn(n, 4) @ mixing + 0.5 * torch.randn(n, 16) for n in (STEPS * BATCH // EPOCHS, 4096)
    )
    model, accelerator = Networks(), Accelerator(cpu=True)
    of_coder = torch.optim.AdamW([*model.decoder.parameters(), *model.encoder.parameters()], 0.005)
    of_critic = torch.optim.AdamW(model.critic.parameters(), 0.002)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(of_coder, STEPS)
    loader = torch.utils.data.DataLoader(training, BATCH, shuffle=True)
    of_coder, of_critic, loader, schedule = accelerator.prepare(of_coder, of_critic, loader, schedule)

    for _ in range(EPOCHS):
        for points in loader:
            codes = model.encoder(points)
            real, fake = model.critic(torch.randn_like(codes)), model.critic(codes.detach())
            of_critic.zero_grad()
            accelerator.backward((functional.softplus(-real) + functional.softplus(fake)).mean())
            of_critic.step()

            fooling = functional.softplus(-model.critic(codes)).mean()
            of_coder.zero_grad()
            accelerator.backward(functional.mse_loss(model.decoder(codes), points) + 0.02 * fooling)
            of_coder.step()
            schedule.step()
    with torch.no_grad():
        print(f"held-out loss: {functional.mse_loss(model.decoder(model.encoder(held_out)), held_out):.4f}")
    torch.save(model.state_dict(), "model.pt")


if __name__ == "__main__":
    main()
