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
        matches = []
        for stop in self.sequences:
            start = text.find(stop)
            if start >= 0:
                matches.append((start + len(stop), start))
        if matches:
            _, start = min(matches)  # the match that ends first
            self.stopped = True
            self._held = ""
            return text[:start]
        overlap = max((self._overlap(text, stop) for stop in self.sequences), default=0)
        split = len(text) - overlap
        self._held = text[split:]
        return text[:split]

    def end(self) -> str:
        """Return the text that was held back; call this when no more text follows."""
        held_text = self._held
        self._held = ""
        return held_text

    @staticmethod
    def _overlap(text: str, sequence: str) -> int:
        """Return the length of the longest suffix of the text that is a prefix of the sequence."""
        for length in range(min(len(sequence) - 1, len(text)), 0, -1):
            if text.endswith(sequence[:length]):
                return length
        return 0
