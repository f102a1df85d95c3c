"""Jobs of Lightning and Trainer that share a directory, on two nodes. See programs/two_jobs.py."""

import importlib.util
import json
from pathlib import Path

import pytest

from tests.support import command, shared_launch

MISSING = [name for name in ("lightning", "transformers") if not importlib.util.find_spec(name)]
pytestmark = [
    command.needs_mpirun,
    pytest.mark.slow,
    pytest.mark.promise,
    pytest.mark.skipif(bool(MISSING), reason=f"not installed: {MISSING}"),
]

PROGRAM = Path(__file__).with_name("programs") / "two_jobs.py"


def launch(ranks, folder, names):
    variables = {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "HPCAI_RANKS_PER_NODE": "1"}
    program = ("-m", "hpcai.torch", PROGRAM)
    code, _, err = command.run(ranks, folder, *names, program=program, limit=400, **variables)
    assert code == 0, err[-4000:]


@pytest.fixture
def starts(request, name, ranks):
    """Rank 0's account of each start. All ranks must have begun and ended alike."""
    folder = shared_launch.folder_of_case(request, launch)
    first, *others = (
        json.loads(path.read_text()) for path in sorted(folder.parent.glob(f"{name}.*"))
    )
    for other in others:
        for key in ("first", "ending"):
            assert column(other, key) == column(first, key)
    return [start | {"said": "\n".join(start["said"])} for start in first]


def story(name):
    return pytest.mark.parametrize("name, ranks", [(name, 2)])


def column(starts, key):
    return [start[key] for start in starts]


def leftovers(start):
    """Return the links, and the records without a final state. The job's end deletes the others."""
    finals = tuple(
        name.removesuffix(".final") for name in start["files"] if name.endswith(".final")
    )
    names = [name for name in start["files"] if not name.startswith(finals)]
    return [name for name in names if "_hpcai" in name or "hpc_ckpt" in name]


@story("second_lightning_job")
def test_a_second_lightning_job_neither_takes_nor_harms_the_first(starts):
    assert column(starts, "first") == [[0], [3], [], [0], [5]]
    assert starts[2]["tested"] == 0
    assert "a/preempted-5.ckpt, of an unfinished training" in starts[3]["said"]
    assert leftovers(starts[3]) == leftovers(starts[1])
    assert not leftovers(starts[4])


@story("same_fit_without_a_scheduler")
def test_a_start_by_hand_resumes_only_if_asked_and_until_it_has_finished(starts):
    assert column(starts, "first") == [[0], [0], [3], [0]]
    assert "HPCAI_RESUME=auto, or pass ckpt_path=" in starts[1]["said"]
    assert "warning" not in "".join(column(starts, "said"))


@story("fit_over_another")
def test_a_checkpoint_that_another_fit_overwrites_is_kept(starts):
    assert column(starts, "first") == [[0], [0], [5]]


@story("other_arguments_ask_for_the_last")
def test_a_program_that_asks_for_the_last_checkpoint_gets_it(starts):
    assert column(starts, "first") == [[0], [2], [4], [0], [4]]


@story("ensemble")
def test_only_the_stopped_member_of_an_ensemble_resumes(starts):
    assert column(starts, "first") == [[0, 0], [3]]


@story("finished_trainer")
def test_a_finished_trainer_stays_finished_on_all_ranks(starts):
    assert column(starts, "first") == [[0], [12]]
    assert starts[1]["files"] == starts[0]["files"]


@story("several_unfinished")
def test_the_variable_is_refused_with_a_list_of_several_trainings(starts):
    for start, names in (
        (starts[2], ("preempted-3.ckpt", "preempted-4.ckpt")),
        (starts[5], ("_unfinished-1/checkpoint-3", "out/checkpoint-4")),
    ):
        assert not start["first"]
        assert all(name in start["ending"] for name in names)


@story("fit_from_a_base")
def test_a_requeue_does_not_go_back_to_the_checkpoint_that_the_command_names(starts):
    assert column(starts, "first") == [[0], [2], [5]]


@story("link_without_a_record")
def test_a_link_without_a_record_resumes_and_is_removed_at_the_end(starts):
    assert column(starts, "first") == [[0], [3], [5]]
    assert not leftovers(starts[2])


@story("objects_in_hyperparameters")
def test_a_checkpoint_with_objects_loads(starts):
    assert column(starts, "first") == [[0], [3]]


@story("damaged_records")
def test_a_damaged_record_ends_all_ranks_before_a_step(starts):
    for start in starts[2:]:
        assert not start["first"]
        assert "_hpcai-training-" in start["ending"]
        assert start["files"] == starts[1]["files"]


@story("resubmitted_trainer")
def test_a_trainer_that_is_submitted_again_resumes_if_asked(starts):
    assert column(starts, "first") == [[0], [7]]
    assert not leftovers(starts[1])


@story("second_trainer_job")
def test_trainers_take_turns_in_one_directory_and_the_advice_works(starts):
    assert column(starts, "first") == [[0], [0], [7], [4]]
    assert "out/_unfinished-1/checkpoint-7" in starts[1]["files"]
    assert "out/_unfinished-1/checkpoint-7'" in starts[1]["said"]
    # Its state names the best checkpoint by its place in output_dir, which must not be another's.
    assert "out/_unfinished-2/checkpoint-4" not in starts[3]["files"]


@story("aside_and_nothing_newer")
def test_a_program_that_finds_no_checkpoint_gets_those_that_were_moved_aside(starts):
    assert column(starts, "first") == [[0], [0], [7]]


@story("linked_checkpoint")
def test_a_checkpoint_that_is_a_link_resumes(starts):
    assert column(starts, "first") == [[0], [7]]


@story("first_weights_in_output_dir")
def test_a_checkpoint_that_the_command_names_stays_in_its_place(starts):
    assert column(starts, "first") == [[0], [0], [2]]
    assert {"out/checkpoint-10", "out/_unfinished-1/checkpoint-10"} <= {*starts[2]["files"]}


@story("trainer_milestones")
def test_preemptions_displace_no_checkpoint_of_the_program(starts):
    assert column(starts, "first") == [[0], [4], [5], [10]]
    kept = {path.name for path in map(Path, starts[-1]["files"]) if path.match("out/checkpoint-*")}
    assert kept == {f"checkpoint-{step}" for step in (3, 6, 9, 12)}


@story("killed_in_on_save")
def test_a_checkpoint_without_the_file_of_a_callback_is_set_aside(starts):
    assert column(starts, "first") == [[0], [3]]
    assert "it lacks average.json" in starts[1]["said"]
