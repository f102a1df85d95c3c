"""`hpcai data shard` keeps what it has finished."""

from hpcai.data.loading import writing
from tests.data.loading import files


def test_finished_shards_stay_if_the_folder_gets_a_file_meanwhile(tmp_path, monkeypatch, capsys):
    source = tmp_path / "rows.jsonl"
    source.write_text("".join(f'{{"x": {i}}}\n' for i in range(20)))
    out = tmp_path / "out"
    out.mkdir()
    write_parquet = writing._write_parquet

    def write_while_the_user_takes_notes(*arguments):
        (out / "README").write_text("notes")
        return write_parquet(*arguments)

    monkeypatch.setattr(writing, "_write_parquet", write_while_the_user_takes_notes)
    assert files.command("shard", source, out) == 1
    (shard,) = tmp_path.glob(".out.*/*.parquet")
    assert f"The finished result is in {shard.parent}" in capsys.readouterr().err
    assert (out / "README").read_text() == "notes"
