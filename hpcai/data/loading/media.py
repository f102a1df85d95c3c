"""Decodes images with Pillow and sounds with soundfile.

Both libraries release the GIL while they decode.
"""

from __future__ import annotations

import io
import re
import struct
import zlib
from collections.abc import Iterable
from importlib.util import find_spec
from typing import Any

import numpy as np

from hpcai.common.xp import Array
from hpcai.errors import UsageError

IMAGE_SUFFIXES = (
    ".jpg",
    ".jpeg",
    ".jfif",
    ".png",
    ".webp",
    ".bmp",
    ".gif",
    ".tif",
    ".tiff",
    ".ppm",
    ".pgm",
)
SOUND_SUFFIXES = (".wav", ".flac", ".ogg", ".opus", ".mp3", ".aiff", ".aif", ".au")

MAX_VALUES = 1 << 28
"""The maximum number of values in a decoded sample, against decompression bombs."""

_FORMATS = ("JPEG", "PNG", "WEBP", "BMP", "GIF", "TIFF", "PPM")
"""Pillow's other decoders are rare in data sets, and one starts a program."""

_TRANSPOSES = {
    2: "FLIP_LEFT_RIGHT",
    3: "ROTATE_180",
    4: "FLIP_TOP_BOTTOM",
    5: "TRANSPOSE",
    6: "ROTATE_270",
    7: "TRANSVERSE",
    8: "ROTATE_90",
}
"""What turns an image upright, by its EXIF orientation."""

_CHUNKS = {b"RIFF": "<4sI", b"RF64": "<4sI", b"RIFX": ">4sI", b"FORM": ">4sI"}
"""The layout of a chunk's name and size in WAV and AIFF files, by their first bytes."""

_UNKNOWN_SIZE = 0x7F000000
"""A program that writes a sound to a pipe states at least this size."""


def require_for(columns: Iterable[Any]) -> None:
    """Raise UsageError if a library for the images or sounds among these columns is missing."""
    for column in columns:
        if column.kind in ("image", "sound"):
            require(column.kind, column.name)


def require(kind: str, column: str) -> None:
    """Raise UsageError if the library for "image" or "sound" is missing."""
    if find_spec("PIL" if kind == "image" else "soundfile") is None:
        package = "Pillow" if kind == "image" else "soundfile"
        raise UsageError(
            f"the {kind}s of column {column!r} need the package {package}: pip install {package}"
        )


def image(content: bytes, mode: str | None) -> Array:
    """Return an image upright, as (height, width) or (height, width, channels).

    Args:
        content: the file's bytes.
        mode: Pillow's, such as "RGB" or "L"; None keeps the file's. Images of more than 8 bits keep
            theirs, since Pillow would clip them.
    """
    from PIL import Image, UnidentifiedImageError

    try:
        opened = Image.open(io.BytesIO(content), formats=_FORMATS)
    except UnidentifiedImageError:
        raise ValueError(
            f"expected an image ({', '.join(_FORMATS)}), got {len(content):,} other bytes"
        ) from None
    with opened:
        _require_size(opened.width * opened.height * 3)  # as RGB
        opened.load()
        if opened.format == "PNG":
            _require_png_checksums(content)
        array = pixels(_upright(opened), mode)
        # Pillow widens 16-bit pixels to 32 bits.
        has_16_bits = opened.mode == "I" and opened.format in ("PNG", "PPM")
        return array.astype(np.uint16) if has_16_bits else array


def _upright(opened: Any) -> Any:
    """Return an image turned as its EXIF data say.

    Pillow's own function also rewrites these, and fails on odd ones.
    """
    from PIL import ExifTags, Image

    try:
        transpose = _TRANSPOSES.get(opened.getexif().get(ExifTags.Base.Orientation))
    except Exception:  # the pixels are intact, and viewers show them as they are
        return opened
    return opened.transpose(Image.Transpose[transpose]) if transpose else opened


def _require_png_checksums(content: bytes) -> None:
    """Raise ValueError for damaged pixels, whose checksums Pillow does not read."""
    # After the file's signature, each chunk has 8 bytes of size and name, its data, and a CRC-32
    # of name and data.
    start = len(b"\x89PNG\r\n\x1a\n")
    while start + 8 <= len(content):
        size, name = struct.unpack_from(">I4s", content, start)
        end = start + 8 + size
        if name == b"IEND":
            return
        if name == b"IDAT":
            stored_crc = int.from_bytes(content[end : end + 4])
            if zlib.crc32(memoryview(content)[start + 4 : end]) != stored_crc:
                raise ValueError(
                    f"expected pixels that match their checksum at byte {end:,}; the file is cut "
                    "or damaged"
                )
        start = end + 4


def raw_image(size: tuple[int, int], stored_mode: str, content: bytes, mode: str | None) -> Array:
    """Return an image from its plain pixels. size: (width, height); mode: see `image`."""
    from PIL import Image

    width, height = size
    _require_size(width * height * 3)  # as RGB
    return pixels(Image.frombytes(stored_mode, size, content), mode)


def pixels(opened: Any, mode: str | None) -> Array:
    """Return a Pillow image as an array. mode: see `image`."""
    if mode not in (None, opened.mode) and not opened.mode.startswith(("I", "F")):
        if "transparency" in opened.info:
            opened = opened.convert("RGBA")
        opened = opened.convert(mode)
    array = np.array(opened)
    return array.astype(array.dtype.newbyteorder("="), copy=False)


def sound(content: bytes) -> tuple[Array, int]:
    """Return a sound as f32 in [-1, 1], (time,) or (time, channels), and its sample rate in Hz."""
    import soundfile

    try:
        opened = soundfile.SoundFile(io.BytesIO(content))
    except soundfile.LibsndfileError as error:
        raise ValueError(f"expected a sound that soundfile reads: {error.error_string}") from None
    with opened:
        declared_bytes = _declared_bytes(content)
        if len(content) < declared_bytes < _UNKNOWN_SIZE:
            raise ValueError(
                f"expected at least {declared_bytes:,} bytes, as the headers say, got "
                f"{len(content):,}; the file is cut"
            )
        _require_size(opened.frames * opened.channels)
        waveform = opened.read(opened.frames, dtype="float32")
        declared_frames = _declared_frames(opened, content)
        if len(waveform) < declared_frames:
            raise ValueError(
                f"expected {declared_frames:,} frames, as the header says, got "
                f"{len(waveform):,}; the file is cut or damaged"
            )
        return waveform, opened.samplerate


def _declared_bytes(content: bytes) -> int:
    """Return where a file's headers say that its sound ends, or 0.

    libsndfile would take a truncated file for a shorter sound.
    """
    magic = content[:4]
    if magic in (b".snd", b"dns."):  # AU: the data's offset and size follow
        return sum(struct.unpack_from(">2I" if magic == b".snd" else "<2I", content, 4))
    if magic == b"riff":  # Wave64
        return int.from_bytes(content[16:24], "little")
    if magic == b"OggS":
        return _ogg_end(content)
    # WAV and AIFF: after 12 bytes come chunks, each with 8 bytes of name and size, and padded to
    # an even length.
    start = 12
    while magic in _CHUNKS:
        if start + 8 > len(content):
            return start + 8 if content[start : start + 4] in (b"data", b"SSND") else 0
        name, size = struct.unpack_from(_CHUNKS[magic], content, start)
        if name in (b"data", b"SSND"):
            if magic == b"RF64":  # the real size is in the ds64 chunk
                size = int.from_bytes(content[28:36], "little")
            return start + 8 + int(size)
        start += 8 + size + size % 2
    return 0


def _ogg_end(content: bytes) -> int:
    """Return the end of the end-of-stream page, or else of the header of a further page."""
    header = struct.Struct("<5xB20xB")  # a page's flags, and its number of segments
    end = 0
    while content.startswith(b"OggS", end) and end + header.size <= len(content):
        flags, segments = header.unpack_from(content, end)
        end += header.size
        end += segments + sum(content[end : end + segments])  # the segments' sizes, then their data
        if flags & 4:  # end of stream
            return end
    return end + header.size


def _declared_frames(opened: Any, content: bytes) -> int:
    """Return the length that a sound's header states, or 0."""
    if opened.format == "NIST":
        count = re.search(rb"sample_count -i (\d+)", content[:1024])
        return int(count[1]) if count else 0
    if opened.subtype.startswith("MPEG"):
        # without a Xing header in the first frame the length is an estimate
        tag_bytes = 0
        if content.startswith(b"ID3"):  # its size has 7 bits per byte, big-endian
            tag_bytes = sum(byte << 7 * i for i, byte in enumerate(content[9:5:-1]))
        if not re.search(b"Xing|Info", content[tag_bytes : tag_bytes + 64]):
            return 0
    return int(opened.frames)


def _require_size(values: int) -> None:
    if values > MAX_VALUES:
        raise ValueError(f"expected at most {MAX_VALUES:,} values in a sample, got {values:,}")
