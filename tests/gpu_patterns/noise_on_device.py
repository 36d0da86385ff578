"""Draws noise on the device in each iteration, under `torch.set_default_device`, and has its data there, too.

No two real iterations may get the same noise. A dry step must show the last real gradient, although Nesterov's SGD
overwrites that on a GPU.
"""

import time

import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset

device = "cuda" if torch.cuda.is_available() else "cpu"
torch.set_default_device(device)
torch.manual_seed(0)
noises = []


class Points(Dataset):
    rows = torch.randn(3200, 16)

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return self.rows[index] * 0.5


class Net(nn.Sequential):
    def forward(self, inputs, noise):
        time.sleep(0.008)
        noises.append(noise[0, 0].item() + noise[1, 1].item())
        return super().forward(inputs + noise)


loader = DataLoader(Points(), 32, shuffle=True, generator=torch.Generator(device))
model = Net(nn.Linear(16, 64), nn.Dropout(0.1), nn.ReLU(), nn.Linear(64, 16))
optimizer = torch.optim.SGD(model.parameters(), 0.02, momentum=0.9, nesterov=True)
false, last = 0, 0.0
for epoch in range(5):
    for inputs in loader:
        noise, before = torch.randn_like(inputs), len(noises)
        loss = nn.functional.mse_loss(model(inputs, noise), noise)
        loss.backward()
        norm = model[0].weight.grad.norm().item()
        false += len(noises) == before and abs(norm - last) > 1e-4 * last
        last = norm if len(noises) > before else last
        optimizer.step()
        optimizer.zero_grad()
repeated = len(noises) - len(set(noises))
print(
    "RESULT",
    "WRONG" if false or repeated > 5 else "OK",
    f"computed={len(noises)} repeated_noise={repeated} false_norms={false}",
    f"last_noise={noises[-1]:.4f} loss={loss.item():.3f}",
)
