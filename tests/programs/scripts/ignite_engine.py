"""Train a small classifier with ignite's `Engine`, its handlers and its metrics, as for one machine."""

import torch
from ignite.engine import Events, create_supervised_evaluator, create_supervised_trainer
from ignite.handlers import Checkpoint, PiecewiseLinear
from ignite.metrics import Loss
from torch import nn

EPOCHS, STEPS, WARM_UP, BATCH = 4, 480, 40, 8


def loader(samples, batch):
    points = torch.randn(samples, 16)
    labels = (points[:, :4] + 0.7 * torch.randn(samples, 4)).argmax(1)
    return torch.utils.data.DataLoader(torch.utils.data.TensorDataset(points, labels), batch, shuffle=True)


def main():
    torch.manual_seed(0)
    training, held_out = loader(STEPS * BATCH // EPOCHS, BATCH), loader(1024, 512)
    model, loss = nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Linear(32, 4)), nn.CrossEntropyLoss()
    optimizer = torch.optim.AdamW(model.parameters())
    trainer = create_supervised_trainer(model, optimizer, loss)
    evaluator = create_supervised_evaluator(model, {"loss": Loss(loss)})
    schedule = PiecewiseLinear(optimizer, "lr", [(0, 5e-5), (WARM_UP, 5e-3), (STEPS, 0.0)])
    trainer.add_event_handler(Events.ITERATION_STARTED, schedule)
    trainer.add_event_handler(Events.EPOCH_COMPLETED, Checkpoint({"model": model}, "out", n_saved=1))

    @trainer.on(Events.EPOCH_COMPLETED)
    def validate():
        print(f"held-out loss: {evaluator.run(held_out).metrics['loss']:.4f}")

    trainer.run(training, max_epochs=EPOCHS)


if __name__ == "__main__":
    main()
