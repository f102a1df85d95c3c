"""The manual's examples for Lightning and Trainer start with a slow rank 0, and get no warning."""

import importlib.util
import re

import pytest

from tests.support import command
from tests.support.pages import DOCS

OF_THE_USER = {
    "lightning": """
import lightning

class MyModule(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(3, 1)
        dawdle()

    def training_step(self, batch):
        return self.net(batch["x"]).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters())
""",
    "transformers": """
class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}

    def to(self, *arguments):  # Trainer calls it before rank 0 makes the folder
        dawdle()
        return self

model = Net(3, 1)
""",
}

COMMON = """
import functools, os, time, torch
dawdle = functools.cache(lambda: time.sleep(2 * (os.environ["RANK"] == "0")))
samples = [{"x": x} for x in torch.ones(4, 3)]
"""


@command.needs_mpirun
@pytest.mark.slow
@pytest.mark.parametrize("framework", OF_THE_USER)
def test_an_example_trains_at_its_first_start(tmp_path, monkeypatch, framework):
    if importlib.util.find_spec(framework) is None:
        pytest.skip(f"{framework} is not installed")
    blocks = re.findall(r"```python\n(.*?)```", (DOCS / "bridges/torch.md").read_text(), re.DOTALL)
    (example,) = (block for block in blocks if f"{framework}.Trainer(" in block)
    (tmp_path / "train.py").write_text(COMMON + OF_THE_USER[framework] + example)
    monkeypatch.chdir(tmp_path)
    code, _, errors = command.run(2, "train.py", program=("-m", "hpcai.torch"), HF_HUB_OFFLINE="1")
    assert code == 0, errors
    assert not re.search("hpcai.*warning", errors)
    assert list(tmp_path.glob("*/*90*")), "no checkpoint of the last step"
