"""Stop sequences in a text that comes in pieces."""

from __future__ import annotations

from collections.abc import Sequence


class StopChecker:
    """Passes a text through, up to the first stop sequence.

    An ending that may become a stop sequence is held back.

    >>> checker = StopChecker(["END"])
    >>> checker.add("one E"), checker.add("two EN"), checker.add("D three"), checker.stopped
    ('one ', 'Etwo ', '', True)
    """

    def __init__(self, sequences: Sequence[str]):
        self.sequences = sequences
        self.stopped = False
        self._held = ""

    def add(self, piece: str) -> str:
        """Return the text that certainly precedes any stop sequence.

        Of several stop sequences the first complete one counts.
        """
        text = self._held + piece
        matches = [
            (start + len(stop), start) for stop in self.sequences if (start := text.find(stop)) >= 0
        ]
        if matches:
            self.stopped = True
            self._held = ""
            return text[: min(matches)[1]]
        held = max((self._overlap(text, stop) for stop in self.sequences), default=0)
        self._held = text[len(text) - held :]
        return text[: len(text) - held]

    def end(self) -> str:
        """Return the text that was held back; call this when no more text follows."""
        held = self._held
        self._held = ""
        return held

    @staticmethod
    def _overlap(text: str, sequence: str) -> int:
        """Return the length of the longest ending of the text that begins this sequence."""
        return next(
            (
                n
                for n in range(min(len(sequence) - 1, len(text)), 0, -1)
                if text.endswith(sequence[:n])
            ),
            0,
        )
