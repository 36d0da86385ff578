"""Times the calls of an LSTM with dropout between its layers.

cuDNN builds its dropout state again whenever the generator's state is set, which makes a call many times slower.
"""

import time

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

device = "cuda" if torch.cuda.is_available() else "cpu"
torch.manual_seed(0)
points = torch.randn(3200, 8, 16)
loader = DataLoader(TensorDataset(points, points[:, -1, :1]), 32, shuffle=True)
wait = torch.cuda.synchronize if device == "cuda" else lambda: None
times = []


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.drop, self.lstm = nn.Dropout(0.1), nn.LSTM(16, 16, 2, dropout=0.1, batch_first=True)
        self.head = nn.Linear(16, 1)

    def forward(self, inputs):
        time.sleep(0.008)
        self.lstm.flatten_parameters()
        inputs = self.drop(inputs)
        wait()
        began = time.perf_counter()
        outputs, _ = self.lstm(inputs)
        wait()
        times.append(1000 * (time.perf_counter() - began))
        return self.head(outputs[:, -1])


model = Net().to(device)
optimizer = torch.optim.Adam(model.parameters(), 0.005)
for epoch in range(6):
    for inputs, targets in loader:
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(model(inputs.to(device)), targets.to(device))
        loss.backward()
        optimizer.step()
ms = sorted(times[10:])
low, high, mean = ms[len(ms) // 10], ms[len(ms) * 8 // 10], sum(ms) / len(ms)
print(
    "RESULT",
    "OK" if device == "cpu" or high < 3 * low + 1 else "SLOW",
    f"calls={len(times)} ms_p10={low:.2f} ms_p80={high:.2f} ms_mean={mean:.2f}",
)
