"""The selected cases share a launch, and a set-up that breaks it fails alone."""

import pytest

from tests.support import shared_launch

LAUNCHES = []


def launch(ranks, folder, names):
    LAUNCHES.append(ranks)
    assert "broken" not in names
    assert not {"cat", "dog"} <= set(names)
    for name in names:
        (folder / name).write_text(f"{name} on {ranks}")


@pytest.fixture
def result(request):
    try:
        return shared_launch.folder_of_case(request, launch).read_text()
    except AssertionError:
        return "failed"


@pytest.mark.parametrize(
    "name, ranks", [("a", 1), ("b", 1), ("broken", 2), ("c", 2), ("cat", 3), ("dog", 3)]
)
def test_a_case_gets_the_result_of_its_set_up(result, name, ranks, request):
    has_cat = any(item.name.endswith("[cat-3]") for item in request.session.items)
    fails = name == "broken" or (name == "dog" and has_cat)
    assert result == ("failed" if fails else f"{name} on {ranks}")
    assert LAUNCHES.count(1) <= 1
