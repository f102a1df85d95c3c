"""Two commands that predict the same file share a folder."""

import pytest

from hpcai.tools.predict.formats import OutputFormat
from hpcai.tools.predict.parts import FolderStore


def test_a_second_command_that_is_stopped_while_it_joins_leaves_the_file_whole(tmp_path):
    output = tmp_path / "out.csv"

    def store(join):
        file_format = OutputFormat(lambda columns: [], join)
        made = FolderStore(output, "same", file_format=file_format)
        made.begin()
        return made

    def stopped(file, columns, rows, streams):
        raise KeyboardInterrupt

    def overtaken(file, columns, rows, streams):
        file.write(b"header\n")
        file.flush()
        with pytest.raises(KeyboardInterrupt):
            store(stopped).join(0, [])
        file.write(b"rows\n")

    store(overtaken).join(0, [])
    assert output.read_bytes() == b"header\nrows\n"
    assert list(tmp_path.iterdir()) == [output]
