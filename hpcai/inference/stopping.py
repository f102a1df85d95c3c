"""Stop sequences in a text that comes in pieces."""

from __future__ import annotations

from collections.abc import Sequence


class StopChecker:
    """Passes a text on up to the first of the stop sequences. What may yet become one is held back.

    >>> stopping = StopChecker(["END"])
    >>> stopping.add("one E"), stopping.add("two EN"), stopping.add("D three"), stopping.stopped
    ('one ', 'Etwo ', '', True)
    """

    def __init__(self, sequences: Sequence[str]):
        self.sequences, self.stopped, self._held = sequences, False, ""

    def add(self, piece: str) -> str:
        """Return what is certain to be before a stop sequence. Of several sequences the one that is complete first counts."""
        text = self._held + piece
        found = [(at + len(one), at) for one in self.sequences if (at := text.find(one)) >= 0]
        if found:
            self.stopped, self._held = True, ""
            return text[: min(found)[1]]
        held = max((self._begun(text, one) for one in self.sequences), default=0)
        self._held = text[len(text) - held :]
        return text[: len(text) - held]

    def end(self) -> str:
        """Return what was held back, since nothing follows."""
        held, self._held = self._held, ""
        return held

    @staticmethod
    def _begun(text: str, sequence: str) -> int:
        """How many characters at the end of the text begin this sequence."""
        return next((n for n in range(min(len(sequence) - 1, len(text)), 0, -1) if text.endswith(sequence[:n])), 0)
