"""A sentence's program runs on the version that its test names."""

from tests.support.sentences import kept_by


@kept_by("0.6.0", "0.7.0")
def test_each_way_to_start_finds_the_version(version, tmp_path):
    where = "python -c 'import hpcai, os; print(os.path.realpath(hpcai.__file__))'"
    printed = version.output(f"{where}; mpirun -n 1 {where}; hpcai --version", tmp_path).split()
    assert printed[:2] == 2 * [str((version.folder / "hpcai/__init__.py").resolve())]
    assert version.number in ("tree", printed[-1])
