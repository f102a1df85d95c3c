"""Lightning over MPI: mpirun -n 2 python examples/torch_lightning.py"""

import os

import lightning
import torch
import torch.distributed as dist

import hpcai.torch  # noqa: F401 (Lightning then chooses the backend "hpcai")


class Largest(lightning.LightningModule):
    """Learns which of five numbers is largest."""

    def __init__(self):
        super().__init__()
        self.net = torch.nn.Sequential(
            torch.nn.Linear(5, 64), torch.nn.ReLU(), torch.nn.Linear(64, 5)
        )

    def training_step(self, x):  # noqa: D102
        self.loss = torch.nn.functional.cross_entropy(self.net(x), x.argmax(1))
        return self.loss

    def configure_optimizers(self):  # noqa: D102
        return torch.optim.Adam(self.parameters(), 0.01)


model = Largest()
trainer = lightning.Trainer(devices=os.environ["LOCAL_WORLD_SIZE"], max_epochs=3, barebones=True)
trainer.fit(model, torch.utils.data.DataLoader(torch.rand(2048, 5), batch_size=64))
if trainer.is_global_zero:
    print(f"{dist.get_world_size()} ranks over {dist.get_backend()}: loss {model.loss.item():.2f}")
