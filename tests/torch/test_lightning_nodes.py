"""Which ranks each of a program's Trainers uses: the table in torch-differences.md."""

import json

import pytest

from tests.support import command

pytest.importorskip("lightning")
pytestmark = command.needs_mpirun

SAMPLES = 8

PROGRAM = f"""
import importlib, json, os, sys, torch, torchmetrics
lightning = importlib.import_module(sys.argv[1])
rank = int(os.environ["RANK"])

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
        self.samples = 0
        self.counted = torchmetrics.SumMetric()

    def training_step(self, x, index):
        self.samples += len(x)
        return self.layer(x).square().mean()

    validation_step = predict_step = training_step

    def test_step(self, x, index):
        self.counted.update(len(x))
        self.training_step(x, index)

    def on_test_end(self):
        assert self.counted.compute() == {SAMPLES}
        self.counted.reset()
        if torch.distributed.is_initialized():
            torch.distributed.all_reduce(total := torch.tensor(self.samples))
            assert total == {SAMPLES}

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)

off = ("logger", "enable_progress_bar", "enable_model_summary", "enable_checkpointing")
loader = torch.utils.data.DataLoader(torch.ones({SAMPLES}, 1), 2)
model, seen = Model(), []
for given, calls in json.loads(sys.argv[2]):
    if rank and calls[0] == "rank 0 only":
        continue
    trainer = lightning.Trainer(max_epochs=1, inference_mode=False, **dict.fromkeys(off, False), **given)
    for call in calls:
        model.samples = 0
        if call == "fit":
            trainer.fit(model, loader)
            assert trainer.is_global_zero == (rank == 0 or model.samples == {SAMPLES})
        elif call == "predict the last model":
            trainer.save_checkpoint("last.ckpt")
            trainer.predict(dataloaders=loader, ckpt_path="last.ckpt")
        elif call != "rank 0 only":
            getattr(trainer, call)(model, loader)
        seen += [model.samples] * (call != "rank 0 only")
if rank == 0:
    print(json.dumps(seen))
"""

ALL = "all samples"
PART = "a part"
NONE = "no samples, since its epoch is over"
ONE = {"devices": 1}
AUTO = {"devices": "auto"}
EVALUATIONS = ["validate", "test", "predict"]


def after_a_default_trainer(per_node):
    return [
        ({}, ["predict", "fit", *EVALUATIONS], [ALL, PART, ALL, ALL, ALL]),
        ({}, ["rank 0 only", *EVALUATIONS], [ALL] * 3),
        ({"num_nodes": 1}, ["predict", "test"], [ALL, ALL]),
        ({"strategy": "ddp"}, ["predict", "test"], [PART, PART]),
        (AUTO, ["predict", "fit", "test"], [ALL, PART if per_node == 1 else ALL, ALL]),
        (AUTO, ["rank 0 only", "test"], [ALL]),
        (AUTO | {"num_nodes": 1}, ["fit"], [ALL]),
        (ONE, ["rank 0 only", "fit", *EVALUATIONS], [ALL] * 4),
        ({}, ["fit"], [PART]),
    ]


ONE_RANK_A_NODE = [
    (ONE, ["predict"], [ALL]),
    (AUTO, ["fit", "predict"], [PART, ALL]),
    (ONE, ["rank 0 only", *EVALUATIONS], [ALL] * 3),
    (ONE, ["validate", "fit", "predict the last model"], [ALL, PART, ALL]),
    (ONE, ["fit", "test", "fit"], [PART, ALL, NONE]),
    (ONE | {"num_nodes": 1}, ["predict"], [ALL]),
    (ONE | {"num_nodes": 2}, ["predict"], [PART]),
]
SEVERAL_RANKS_A_NODE = [(ONE, ["fit", "predict"], [ALL, ALL]), (AUTO, ["fit"], [ALL])]


@pytest.mark.parametrize(
    "package, ranks, per_node, first",
    [
        ("lightning", 2, 1, ONE_RANK_A_NODE),
        ("pytorch_lightning", 2, 1, ONE_RANK_A_NODE),
        ("lightning", 2, 1, []),
        ("lightning", 2, 2, SEVERAL_RANKS_A_NODE),
        ("lightning", 4, 2, SEVERAL_RANKS_A_NODE),
    ],
)
def test_samples_of_each_call(monkeypatch, tmp_path, package, ranks, per_node, first):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "trainers.py").write_text(PROGRAM)
    trainers = [*first, *after_a_default_trainer(per_node)]
    words = ("trainers.py", package, json.dumps([trainer[:2] for trainer in trainers]))
    variables = {"HPCAI_RANKS_PER_NODE": str(per_node)}
    code, out, err = command.run(ranks, *words, program=("-m", "hpcai.torch"), **variables)
    assert code == 0, err
    counts = {ALL: SAMPLES, PART: SAMPLES // ranks, NONE: 0}
    expected = [counts[share] for *_, shares in trainers for share in shares]
    assert json.loads(out.splitlines()[-1]) == expected
    assert "Trainer.predict() runs on one device" in err


@pytest.mark.parametrize(
    "start", ["torch.distributed.init_process_group()", "fit(devices=1, num_nodes=2)"]
)
def test_a_group_that_the_program_has_asked_for_stays_visible(monkeypatch, tmp_path, start):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "own.py").write_text(
        f"{PROGRAM}\n"
        "make = lambda **given: lightning.Trainer(max_epochs=1, barebones=True, **given)\n"
        "fit = lambda **given: make(**given).fit(model, loader)\n"
        f"tester = make(devices=1)\n{start}\n"
        "Model.on_test_end = lambda self: torch.distributed.barrier()\n"
        "tester.test(model, loader)"
    )
    words = ("own.py", "lightning", "[]")
    code, _, err = command.run(2, *words, program=("-m", "hpcai.torch"), HPCAI_RANKS_PER_NODE="1")
    assert code == 0, err
