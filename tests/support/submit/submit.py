"""What submit/test_submit.py shares with other tests."""

from hpcai.submit import __main__ as submit
from tests.support.command import pretend


def run(capsys, *arguments):
    code = submit.main([str(word) for word in arguments])
    out, err = capsys.readouterr()
    return code, out, err


SBATCH = """#!/bin/sh
case "$1" in
--test-only) cat > /dev/null; {trial} ;;
*) cp "$2" {folder}/submitted; echo "7;cluster" ;;
esac
"""


def pretend_slurm(monkeypatch, folder, trial="exit 0", **programs):
    """An sbatch that judges by `trial`, and other programs of Slurm."""
    programs.setdefault(
        "srun", "#!/bin/sh\nprintf 'MPI plugin types are...\\n\\tnone\\n\\tpmi2\\n'\n"
    )
    pretend(monkeypatch, folder, sbatch=SBATCH.format(trial=trial, folder=folder), **programs)
