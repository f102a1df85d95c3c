"""Images and sounds are those that Pillow and soundfile read, and a cut file never passes for
another sample.
"""

import io
import struct

import numpy as np
import pytest

from hpcai.data import transforms
from hpcai.data.loading import media
from hpcai.data.loading.columns import BrokenCell, try_decode
from hpcai.errors import DataError
from tests.data.loading import files
from tests.support.data import laws

Image = pytest.importorskip("PIL.Image")
ImageOps = pytest.importorskip("PIL.ImageOps")
soundfile = pytest.importorskip("soundfile")

IMAGES = ("jpeg", "png", "webp", "bmp", "gif", "tiff", "ppm")
SOUNDS = [
    *[
        ("WAV", subtype, "FILE")
        for subtype in ("PCM_U8", "PCM_24", "FLOAT", "ULAW", "GSM610", "IMA_ADPCM", "G721_32")
    ],
    *[
        (form, None, "FILE")
        for form in ("WAVEX", "RF64", "W64", "NIST", "AIFF", "AU", "FLAC", "OGG", "MP3")
    ],
    ("WAV", None, "BIG"),
    ("AU", None, "LITTLE"),
    ("OGG", "OPUS", "FILE"),
]


def image_file(form, **options):
    Image.fromarray(files.picture(0, (6, 8, 3))).save(content := io.BytesIO(), form, **options)
    return content.getvalue()


def sound_file(form, subtype=None, endian=None, frames=20_001):
    soundfile.write(
        content := io.BytesIO(),
        np.random.default_rng(0).uniform(-0.5, 0.5, frames),
        8000,
        subtype,
        endian,
        form,
    )
    return content.getvalue()


def test_images_are_those_of_pillow(tmp_path):
    (tmp_path / "in").mkdir()
    for i, form in enumerate(IMAGES):
        (tmp_path / f"in/{i}.{form}").write_bytes(image_file(form))
    expected = [
        np.array(Image.open(io.BytesIO(image_file(form))).convert("RGB")) for form in IMAGES
    ]
    laws.check(tmp_path / "in", {"image": expected}, tmp_path)


def test_sounds_are_those_of_soundfile(tmp_path):
    (tmp_path / "in").mkdir()
    expected = []
    for i, form in enumerate(SOUNDS):
        path = tmp_path / f"in/{i:02d}.wav"
        path.write_bytes(sound_file(*form, frames=101))
        with soundfile.SoundFile(path) as opened:
            expected.append(opened.read(opened.frames, "float32"))
    laws.check(tmp_path / "in", {"sound": expected, "sample_rate": [8000] * len(SOUNDS)}, tmp_path)


@pytest.mark.parametrize("batch", [1, 64])
@pytest.mark.parametrize(
    "steps",
    [
        [],
        [transforms.resize(4)],
        [transforms.resized_crop(4)],
        [lambda sample, rng: {"image": sample["image"][::2]}],
    ],
)
def test_brightness_does_not_depend_on_the_bits_of_other_images(tmp_path, steps, batch):
    deep = np.full((8, 8), 128 * 257, np.uint16)
    Image.new("L", (8, 8), 128).save(tmp_path / "a.png")
    Image.fromarray(deep).save(tmp_path / "b.png")
    Image.frombytes("I;16B", (8, 8), deep.tobytes()).save(tmp_path / "c.tif")
    (tmp_path / "d.pgm").write_bytes(b"P5 8 8 65535\n" + deep.tobytes())
    images = laws.samples(
        tmp_path, batch, image_mode="L", transform=[*steps, transforms.normalize()]
    )["image"]
    np.testing.assert_allclose(images, 128 / 255, rtol=1e-6)


@pytest.mark.parametrize("form", ["jpeg", "png", "webp", "tiff"])
def test_images_are_turned_as_pillow_turns_them(form):
    for orientation in range(10):
        exif = Image.Exif()
        exif[274] = orientation
        content = image_file(form, exif=exif)
        assert np.array_equal(
            media.image(content, "RGB"), ImageOps.exif_transpose(Image.open(io.BytesIO(content)))
        )


@pytest.mark.parametrize("form", ["jpeg", "png", "webp"])
def test_odd_exif_data_break_no_image(form):
    orientation = struct.pack("<HHII", 274, 3, 1, 6)
    resolution_as_text = struct.pack("<HHI4s", 282, 2, 4, b"300")
    exif = b"Exif\0\0II*\0\x08\0\0\0\2\0" + orientation + resolution_as_text + bytes(4)
    assert media.image(image_file(form, exif=exif), "RGB").shape == (8, 6, 3)
    assert media.image(image_file(form, exif=b"Exif\0\0nonsense"), "RGB").shape == (6, 8, 3)


def check_broken_or_unchanged(decode, content, variants):
    whole = decode(content)
    for variant in variants:
        result = try_decode(decode, variant)
        assert isinstance(result, BrokenCell) or np.array_equal(result, whole), (
            len(variant),
            len(content),
        )


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("form", IMAGES)
def test_a_cut_image_is_broken(form):
    content = image_file(form)
    check_broken_or_unchanged(
        lambda raw: media.image(raw, "RGB"),
        content,
        (content[:n] for n in range(0, len(content), 3)),
    )


def test_a_png_must_match_its_checksum():
    content = bytearray(image_file("png"))
    content[-13] ^= 1
    with pytest.raises(ValueError, match="checksum"):
        media.image(bytes(content), "RGB")


@pytest.mark.parametrize("form", SOUNDS, ids=str)
def test_a_cut_sound_is_broken(form):
    content = sound_file(*form)
    lengths = [*range(200, len(content), len(content) // 9), max(0, content.rfind(b"OggS")), -3]
    check_broken_or_unchanged(
        lambda raw: media.sound(raw)[0], content, (content[:n] for n in lengths)
    )


def test_a_cut_wav_is_named_and_one_from_a_pipe_is_read(tmp_path):
    content = sound_file("WAV")
    (tmp_path / "a.wav").write_bytes(content[:8000])
    with pytest.raises(
        DataError, match="a.wav is broken: expected at least 40,046 bytes.*got 8,000"
    ):
        files.whole(tmp_path)
    (tmp_path / "a.wav").write_bytes(content[:40] + b"\xff\xff\xff\xff" + content[44:])
    assert files.whole(tmp_path)["sound"].shape == (1, 20_001)


def test_a_share_of_only_broken_images_has_the_shape_of_images(tmp_path):
    (tmp_path / "a.png").write_bytes(b"x")
    (tmp_path / "b.png").write_bytes(image_file("png"))
    with pytest.warns(UserWarning, match="skipped 1 of 2"):
        shapes = [
            batch["image"].shape
            for batch in files.alone(tmp_path, 1, shuffle=False, skip_broken=True)
        ]
    assert shapes == [(0, 6, 8, 3), (1, 6, 8, 3)]
