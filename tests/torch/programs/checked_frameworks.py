"""checked_frameworks.py lightning|trainer: a program that says nothing about resuming."""

import sys

import torch

torch.manual_seed(0)
SAMPLES = [{"x": x} for x in torch.randn(48, 4)]


def with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(4, 1)

        def training_step(self, batch):
            return self.layer(batch["x"]).square().mean()

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

    loader = torch.utils.data.DataLoader(SAMPLES, 4, shuffle=True, num_workers=1)
    trainer = lightning.Trainer(max_epochs=3, accelerator="cpu", enable_progress_bar=False)
    trainer.fit(Module(), loader)


def with_trainer():
    import transformers

    class Model(torch.nn.Linear):
        def forward(self, x):
            return {"loss": super().forward(x).square().mean()}

    options = {"per_device_train_batch_size": 4, "use_cpu": True, "report_to": []}
    arguments = transformers.TrainingArguments("out", **options)
    transformers.Trainer(Model(4, 1), arguments, train_dataset=SAMPLES).train()


{"lightning": with_lightning, "trainer": with_trainer}[sys.argv[1]]()
