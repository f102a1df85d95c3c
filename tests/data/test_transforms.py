"""Transforms: the laws that all of them obey, and the transforms of images against numpy, Pillow
and scipy.
"""

import inspect
import re
from concurrent.futures import ThreadPoolExecutor

import ml_dtypes
import numpy as np
import pytest

from hpcai.data import transforms as t
from hpcai.errors import DataError, UsageError
from tests.support import pages

MEMBERS = {
    "crop": lambda: t.crop(padding=2),
    "center_crop": lambda: t.center_crop((5, 14)),
    "resize": lambda: t.resize(7),
    "resized_crop": lambda: t.resized_crop((6, 5)),
    "flip": t.flip,
    "rotate": lambda: t.rotate(30),
    "erase": lambda: t.erase(3),
    "normalize": lambda: t.normalize((0.1, 0.2, 0.3), 0.5),
    "fixed_length": lambda: t.fixed_length(300),
    "shift": lambda: t.shift(20),
    "mask": lambda: t.mask(4, 3, column="spectrogram"),
    "resample": lambda: t.resample(11025),
    "log_mel": lambda: t.log_mel(8000, 20),
    "per_sample": lambda: t.per_sample(
        lambda sample, rng: sample | {"sound": sample["sound"] * rng.random()}
    ),
}


def seeds(count, epoch=0):
    return t.sample_seeds(5, epoch, np.arange(count))


def images(count=12, shape=(9, 12, 3), dtype=np.uint8):
    return np.random.default_rng(0).integers(1, 256, (count, *shape)).astype(dtype)


def mixed_batch(count=12):
    rng = np.random.default_rng(1)
    sounds = {
        "sound": rng.normal(size=(count, 500)).astype(np.float32),
        "sample_rate": np.full(count, 8000),
    }
    return {
        "image": images(count),
        "spectrogram": rng.normal(size=(count, 10, 8)),
        "label": np.arange(count),
        **sounds,
    }


def run(transform, values):
    return t.apply([transform], {"image": values}, seeds(len(values)))["image"]


def assert_same(actual, expected):
    assert actual.keys() == expected.keys()
    for column in expected:
        np.testing.assert_array_equal(actual[column], expected[column], column, strict=True)


def positions(count, height, width):
    """Images whose two channels are each pixel's row and column."""
    return np.tile(np.moveaxis(np.indices((height, width), np.float32), 0, 2), (count, 1, 1, 1))


@pytest.fixture(
    params=[pytest.param(name, marks=[pytest.mark.slow] * (name == "rotate")) for name in MEMBERS]
)
def member(request):
    if request.param.startswith("resize"):
        pytest.importorskip("PIL")
    return MEMBERS[request.param]()


def test_every_transform_obeys_the_laws_and_is_in_the_reference():
    makers = {
        name
        for name, f in inspect.getmembers(t, inspect.isfunction)
        if f.__annotations__.get("return") == "Transform"
    }
    assert makers - {"_column_transform"} == set(MEMBERS)
    if pages.DOCS.exists():
        assert set(MEMBERS) <= set(
            re.findall(
                r"autofunction:: (\w+)", (pages.DOCS / "reference/transforms.md").read_text()
            )
        )


def test_a_sample_does_not_depend_on_its_batch_or_on_threads(member):
    batch = mixed_batch()
    keys = seeds(12)
    whole = t.apply([member], batch, keys)
    shares = np.split(np.random.default_rng(0).permutation(12), [0, 1, 5])  # the first is empty

    def share(index):
        return t.apply(
            [member], {column: values[index] for column, values in batch.items()}, keys[index]
        )

    with ThreadPoolExecutor(3) as pool:
        for index, part in zip(shares, pool.map(share, shares), strict=True):
            if len(index):
                assert_same(part, {column: values[index] for column, values in whole.items()})
            assert {len(values) for values in part.values()} == {len(index)}


def test_an_object_array_gives_the_same_as_a_dense_one(member):
    batch = mixed_batch()
    ragged = {
        column: np.fromiter(batch[column], object) for column in ("image", "sound", "spectrogram")
    }
    result = t.apply([member], batch | ragged, seeds(12))
    assert_same(
        {column: np.stack(list(values)) for column, values in result.items()},
        t.apply([member], batch, seeds(12)),
    )


def test_the_input_stays_and_only_augmentations_change_with_the_epoch(member):
    batch = mixed_batch()
    first, second = (t.apply([member], batch, seeds(12, epoch)) for epoch in (0, 1))
    assert_same(batch, mixed_batch())
    assert any(not np.array_equal(first[column], batch[column]) for column in batch)
    assert (
        any(not np.array_equal(first[column], second[column]) for column in batch) == member.random
    )
    np.testing.assert_array_equal(first["label"], batch["label"])


def test_random_numbers_are_those_of_splitmix64_and_stay_between_versions():
    # its outputs for the state 1234567
    published = [6457827717110365317, 3203168211198807973, 9817491932198370423]
    assert t.uniform(np.array([1234567], np.uint64), 3).tolist() == [
        [(z >> 11) / 2**53 for z in published]
    ]
    assert t.sample_seeds(1, 2, np.array([3])).tolist() == [9613205829653846581]


def test_seeds_differ_by_seed_epoch_and_sample():
    drawn = np.concatenate(
        [
            t.sample_seeds(seed, epoch, np.arange(500))
            for seed in (0, 1, 2, 2**64 - 1)
            for epoch in range(5)
        ]
    )
    assert len(set(drawn.tolist())) == len(drawn)
    numbers = t.uniform(drawn, 2)
    assert np.abs(np.histogram2d(*numbers.T, 5, [(0, 1)] * 2)[0] / 400 - 1).max() < 0.2
    assert abs(np.corrcoef(numbers[:-500, 0], numbers[500:, 0])[0, 1]) < 0.04


def test_each_augmentation_has_its_own_numbers_whatever_stands_between():
    batch = {"image": positions(2000, 2, 2)}
    flipped = t.apply([t.flip(), t.flip(vertical=True)], batch, seeds(2000))
    corners, counts = np.unique(flipped["image"][:, 0, 0], axis=0, return_counts=True)
    assert len(corners) == 4
    assert counts.min() > 430
    assert_same(
        t.apply(
            [t.normalize(), t.flip(), t.center_crop(2), t.flip(vertical=True)], batch, seeds(2000)
        ),
        flipped,
    )


@pytest.mark.parametrize("shape", [(5, 7), (5, 7, 3)])
@pytest.mark.parametrize(("size", "padding", "places"), [(None, 2, 25), ((3, 4), 0, 12), (6, 1, 8)])
def test_crop_draws_every_window_of_the_padded_image(shape, size, padding, places):
    image = images(1, shape)
    padded = np.pad(
        image[0], [(padding, padding)] * 2 + [(0, 0)] * (len(shape) - 2), constant_values=9
    )
    height, width = np.broadcast_to(size or shape[:2], 2)
    corners = np.ndindex(len(padded) - height + 1, padded.shape[1] - width + 1)
    expected = {padded[top : top + height, left : left + width].tobytes() for top, left in corners}
    assert {
        window.tobytes() for window in run(t.crop(size, padding, fill=9), image.repeat(400, 0))
    } == expected
    assert len(expected) == places


def test_center_crop_cuts_one_dim_and_pads_the_other():
    x = images()
    expected = np.pad(x[:, 2:7], [(0, 0), (0, 0), (1, 1), (0, 0)], constant_values=7)
    np.testing.assert_array_equal(run(t.center_crop((5, 14), fill=7), x), expected, strict=True)


@pytest.mark.parametrize("vertical", [False, True])
def test_flip_mirrors_half_of_the_images(vertical):
    x = images(400)
    out = run(t.flip(vertical), x)
    mirrored = (out == (x[:, ::-1] if vertical else x[:, :, ::-1])).all((1, 2, 3))
    np.testing.assert_array_equal(out[~mirrored], x[~mirrored])
    assert 160 < mirrored.sum() < 240


def drawn_angles(count, degrees):
    """Return the angles of rotate(degrees), anticlockwise, read from the place to which it moves a
    pixel.
    """
    row, column = (run(t.rotate(degrees), positions(count, 5, 5).astype(np.float64))[:, 2, 3] - 2).T
    return np.degrees(np.arctan2(row, column))


def test_rotate_agrees_with_pillow_inside_the_image():
    pillow = pytest.importorskip("PIL.Image")
    angles = drawn_angles(200, 40)
    assert -40 <= angles.min() < -37
    assert 37 < angles.max() <= 40
    x = images(20, (20, 24))
    for image, result, angle in zip(x, run(t.rotate(40), x), angles, strict=False):
        expected = np.asarray(
            pillow.fromarray(image.astype(np.float32)).rotate(angle, pillow.Resampling.BILINEAR)
        )
        np.testing.assert_allclose(result[4:-4, 6:-6], expected[4:-4, 6:-6], atol=0.501)


def test_rotate_agrees_with_scipy_at_the_edges_too():
    ndimage = pytest.importorskip("scipy.ndimage")
    x = images(20, dtype=np.float64)
    for image, result, angle in zip(
        x, run(t.rotate(180, fill=-3), x), drawn_angles(20, 180), strict=True
    ):
        expected = ndimage.rotate(
            image, angle, reshape=False, order=1, mode="grid-constant", cval=-3
        )
        np.testing.assert_allclose(result, expected, atol=1e-8)


@pytest.mark.parametrize("channels", [(), (1,), (3,), (4,)])
@pytest.mark.parametrize(("size", "shape"), [(6, (6, 8)), ((20, 5), (20, 5))])
def test_resize_agrees_with_pillow_on_each_channel(channels, size, shape):
    pillow = pytest.importorskip("PIL.Image")
    x = images(2, (9, 12, *channels))
    out = run(t.resize(size), x)
    assert out.shape == (2, *shape, *channels)
    plane, result = (array.reshape(*array.shape[:3], -1)[1, ..., 0] for array in (x, out))
    np.testing.assert_array_equal(
        result, pillow.fromarray(plane).resize(shape[::-1], pillow.Resampling.BILINEAR), strict=True
    )


def test_resize_agrees_with_pytorch():
    torch = pytest.importorskip("torch")
    x = images(2, dtype=np.float32)
    expected = torch.nn.functional.interpolate(
        torch.tensor(x).movedim(3, 1), (4, 17), mode="bilinear", antialias=True
    )
    np.testing.assert_allclose(run(t.resize((4, 17)), x), expected.movedim(1, 3).numpy(), atol=1e-3)


def test_resized_crop_scales_windows_of_the_stated_areas_and_shapes():
    pillow = pytest.importorskip("PIL.Image")
    transform = t.resized_crop(64, min_area=0.25, stretch=1.5)
    x = images(150, (60, 60))
    out = run(transform, positions(150, 60, 60))  # enlarging keeps the values of the corners
    first = np.rint(out[:, 0, 0]).astype(int)
    last = np.rint(out[:, -1, -1]).astype(int) + 1
    height, width = (last - first).T
    for values, least, most in ((height * width / 3600, 0.25, 1), (width / height, 1 / 1.5, 1.5)):
        assert (values.min(), values.max()) == pytest.approx((least, most), rel=0.08)
    assert (first.min(), last.max()) == (0, 60)
    assert first.max(0).min() > 20
    for image, result, begin, end in zip(x, run(transform, x), first, last, strict=True):
        window = pillow.fromarray(image).crop((*begin[::-1], *end[::-1]))
        np.testing.assert_array_equal(result, window.resize((64, 64), pillow.Resampling.BILINEAR))


def test_erase_blanks_a_box_around_any_pixel():
    blank = run(t.erase((3, 5)), images(600, (4, 6))) == 0
    rows, columns = np.indices((4, 6))
    boxes = {
        ((abs(rows - row) <= 1) & (abs(columns - column) <= 2)).tobytes()
        for row, column in np.ndindex(4, 6)
    }
    assert {box.tobytes() for box in blank} == boxes


@pytest.mark.parametrize(
    ("dtype", "top"), [(np.uint8, 255), (np.uint16, 65535), (np.float64, 1), (np.int32, 1)]
)
def test_normalize_works_by_channel(dtype, top):
    x = images(dtype=dtype)
    mean = np.array([0.1, 0.2, 0.3])
    std = [1, 2, 4]
    out = run(t.normalize(mean, std), x)
    assert out.dtype == np.float32
    np.testing.assert_allclose(out, (x / top - mean) / std, rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize(
    "dtype", [np.bool_, np.uint16, np.int64, np.float16, ml_dtypes.bfloat16, np.float64]
)
def test_images_keep_their_dtype(dtype):
    pytest.importorskip("PIL")
    x = np.ones((3, 9, 12), dtype)
    steps = [
        t.crop(padding=1, fill=1),
        t.flip(),
        t.rotate(20, fill=1),
        t.erase(2, fill=1),
        t.resized_crop(4),
        t.resize((9, 12)),
    ]
    out = t.apply(steps, {"image": x}, seeds(3))["image"]
    assert out.dtype == dtype
    np.testing.assert_allclose(out.astype(float), 1, rtol=1e-6)


def test_images_of_several_sizes_become_one_array():
    x = t.stack([images(1, shape)[0] for shape in ((9, 12, 3), (4, 20, 3))])
    assert [image.shape for image in run(t.flip(), x)] == [(9, 12, 3), (4, 20, 3)]
    assert run(t.crop(6), x).shape == (2, 6, 6, 3)


def test_a_function_may_write_to_its_sample_and_add_columns():
    def blank(sample, rng):
        sample["image"][...] = 0
        return sample | {"name": f"n{sample['label']}", "count": [1] * int(sample["label"])}

    batch = {"image": images(3), "label": np.arange(3)}
    out = t.apply([blank], batch, seeds(3))
    assert batch["image"].all()
    assert not out["image"].any()
    assert (out["name"].tolist(), [*map(len, out["count"])]) == (["n0", "n1", "n2"], [0, 1, 2])


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (t.crop, "padding: expected an integer from 1"),
        (lambda: t.crop((1, 2, 3)), "size: expected a number of pixels or"),
        (lambda: t.crop(2.5), "size: expected an integer"),
        (lambda: t.center_crop(10**9), "size: expected an integer"),
        (lambda: t.flip(0.5), "vertical: expected"),
        (lambda: t.erase(2, fill=float("nan")), "fill: expected"),
        (lambda: t.normalize(0, (1, 0, 1)), "std: expected a number above 0"),
        (lambda: t.normalize(()), "mean: expected"),
        (lambda: t.normalize((0, 0), (1, 1, 1)), "expected as many values in mean as in std"),
        (t.mask, "bands: expected an integer from 1"),
        (lambda: t.log_mel(8000, 128), "would be empty; give fewer bands"),
        (lambda: t.as_transforms([t.flip]), r"write flip\(...\)"),
        (lambda: t.as_transforms("flip"), "expected a Transform or a function"),
        (lambda: t.flip(column=["image", "mask"]), "column: expected the name of one column"),
    ],
)
def test_wrong_settings_are_refused(make, message):
    with pytest.raises(UsageError, match=message):
        make()


@pytest.mark.parametrize(
    ("transform", "batch", "message"),
    [
        (t.flip(), {"picture": images(2)}, "expected a column 'image', got .*picture"),
        (t.flip(), {"image": images(3)}, "expected 2 samples"),
        (t.flip(), {"image": images(2, (64,))}, r"expected images .* of shape \(64,\)"),
        (t.flip(), {"image": t.stack([b"\x89PNG", None])}, "expected images"),
        (t.crop(2), {"image": images(2, (0, 4))}, "expected images with pixels"),
        (t.crop(padding=1, fill=-1), {"image": images(2)}, "uint8 can hold, got -1"),
        (
            t.normalize((0, 0, 0)),
            {"image": images(2, (3, 8, 8))},
            "expected 3 channels in the last dim",
        ),
        (
            lambda sample, rng: None,
            {"image": images(2)},
            "expected a dict by column as its result, got NoneType",
        ),
        (lambda sample, rng: {str(sample["n"]): 1}, {"n": np.arange(2)}, "expected the columns"),
        (
            t.log_mel(),
            {"sound": np.zeros((2, 99)), "sample_rate": np.array([16000, 8000])},
            "16000 Hz, got 8000 Hz",
        ),
        (t.log_mel(), {"sound": np.zeros((2, 99), np.int16)}, "expected waveforms"),
        (t.log_mel(), {"sound": np.zeros((2, 2, 99))}, "at most 8 channels"),
        (t.resample(8000), {"sound": np.zeros((2, 99))}, "expected a column 'sample_rate'"),
        (
            t.resample(8000),
            {"sound": np.zeros((2, 99)), "sample_rate": np.array([8000, 0])},
            "integer sample rates",
        ),
        (
            t.resample(10**6),
            {"sound": np.zeros((2, 9999)), "sample_rate": np.array([1, 1])},
            "expected a result of at most",
        ),
    ],
)
def test_wrong_batches_are_refused(transform, batch, message):
    with pytest.raises(DataError, match=message):
        t.apply([transform], batch, seeds(2))


def test_a_thin_image_is_not_scaled_beyond_the_limit():
    pytest.importorskip("PIL")
    with pytest.raises(DataError, match="got 224 x 2,240,000"):
        run(t.resize(224), images(1, (1, 10_000)))
