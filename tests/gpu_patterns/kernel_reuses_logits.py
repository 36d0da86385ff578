"""Has a fused cross-entropy that writes its gradient over logits of 2 MiB, as those of Liger and flash-attn do.

A Triton kernel does not raise the tensor's version; on the CPU, a write through `data` stands for it. The mean training
loss must be near the held-out loss.
"""

import time

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

device = "cuda" if torch.cuda.is_available() else "cpu"
if device == "cuda":
    import triton
    import triton.language as tl

    @triton.jit
    def store(target, source, BLOCK: tl.constexpr):
        places = tl.program_id(0) * BLOCK + tl.arange(0, BLOCK)
        tl.store(target + places, tl.load(source + places))


class FusedLoss(torch.autograd.Function):
    @staticmethod
    def forward(context, logits, labels):
        logs = logits.log_softmax(1)
        loss = -logs.gather(1, labels[:, None]).mean()
        gradient = logs.exp_().scatter_add_(1, labels[:, None], -torch.ones_like(logs[:, :1])).div_(len(labels))
        if device == "cuda":
            store[(logits.numel() // 1024,)](logits, gradient, BLOCK=1024)
        else:
            logits.data.copy_(gradient)
        context.save_for_backward(logits.detach())
        return loss

    @staticmethod
    def backward(context, outer):
        return context.saved_tensors[0] * outer, None


class Net(nn.Linear):
    def forward(self, inputs):
        time.sleep(0.006)
        return super().forward(inputs)


torch.manual_seed(0)
points = torch.randn(6400, 8)
loader = DataLoader(TensorDataset(points, points[:, :4].argmax(1)), 64, shuffle=True)
model = Net(8, 8192).to(device)
optimizer = torch.optim.Adam(model.parameters(), 0.05)
for epoch in range(5):
    losses = []
    for inputs, labels in loader:
        logits = model(inputs.to(device))
        loss = FusedLoss.apply(logits, labels.to(device))
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
test = torch.randn(256, 8, generator=torch.Generator().manual_seed(1)).to(device)
with torch.no_grad():
    held_out = nn.functional.cross_entropy(model(test), test[:, :4].argmax(1)).item()
mean = sum(losses) / len(losses)
print(
    "RESULT",
    "OK" if mean < held_out + 0.5 else "WRONG",
    f"training={mean:.3f} held_out={held_out:.3f} worst={max(losses):.3f}",
)
