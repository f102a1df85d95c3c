"""Runs under the launcher that are asked to leave, or lose ranks."""

import json

import pytest

from tests.coupling.conftest import ULFM
from tests.support import command
from tests.support.command import ulfm

pytestmark = [command.needs_mpirun, pytest.mark.slow]

PROGRAM = """
import os, sys, zlib
import hpcai
from hpcai import rl

rank, (algorithm, folder, elastic, signal, victims) = hpcai.init().rank, sys.argv[1:]

def strike(agent):
    victim = eval(victims).get(agent.iterations)
    if victim == rank:
        os.kill(os.getpid(), int(signal))
    if isinstance(victim, tuple) and victim[0] == rank:  # it dies at the next call of a function of that name
        sys.setprofile(lambda frame, *_: frame.f_code.co_name == victim[1] and os.kill(os.getpid(), int(signal)))

settings = {"rollout": 10} if algorithm == "ppo" else {"population": 4}
envs = rl.Environments("Pendulum-v1", 4, max_episode_steps=10)
agent = getattr(rl, algorithm)(envs, 240, run_dir=folder, resume="auto", elastic=elastic, after_iteration=strike, **settings)
if envs.comm.rank == 0:
    print(envs.comm.size, [record["iteration"] for record in agent.history], zlib.crc32(agent.flat))
"""


def run(ranks, algorithm, folder, elastic="never", signal=0, victims=None, **more):
    return command.run(
        ranks, algorithm, folder, elastic, signal, victims or {}, program=("-c", PROGRAM), **more
    )


def test_a_signal_to_one_rank_leaves_a_checkpoint_to_resume(tmp_path):
    code, _, err = run(2, "ppo", tmp_path, signal=10, victims={2: 1})
    assert code == 85, err
    assert "a checkpoint at step 2." in err
    code, out, err = run(3, "ppo", tmp_path)
    assert code == 0, err
    assert "continuing after step 2" in err
    assert out.splitlines()[-1].startswith("3 [1, 2, 3, 4, 5, 6] ")


@ulfm
@pytest.mark.parametrize("algorithm", ["ppo", "evolution_strategies"])
def test_the_survivors_go_on(algorithm, tmp_path):
    code, out, err = run(4, algorithm, tmp_path / "a", "shrink", 9, {2: 0, 4: 2}, launcher=ULFM)
    assert code == 0, err
    assert "rank 0 of 4 failed; 3 go on after step 1" in err
    assert [
        json.loads(line)["step"] for line in (tmp_path / "a/metrics.jsonl").read_text().splitlines()
    ] == [1, 2, 3, 4, 5, 6]
    assert out.splitlines()[-1].startswith("2 [1, 2, 3, 4, 5, 6] ")
    assert (tmp_path / "a/checkpoints/step-000000006").exists()
    if algorithm != "ppo":  # which begins new episodes
        assert out.split()[-1] == run(1, algorithm, tmp_path / "b")[1].split()[-1]


@ulfm
@pytest.mark.parametrize("last", ["_commit", "_write_summary"])
def test_ranks_may_fail_in_a_recovery_and_after_the_last_step(last, tmp_path):
    victims = {1: (1, "spread_over"), 2: 3, 6: (0, last)}
    code, out, err = run(
        4, "evolution_strategies", tmp_path / "a", "shrink", 9, victims, launcher=ULFM
    )
    assert code == 0, err
    assert "ranks 1, 3 of 4 failed; 2 go on after step 1" in err
    assert (
        out.splitlines()[-1] == run(1, "evolution_strategies", tmp_path / "b")[1].splitlines()[-1]
    )
    assert (tmp_path / "a/checkpoints/step-000000006/manifest.json").exists()
