"""Turn user-chosen names, such as arm names, into figure labels that are unique and can be drawn."""

from __future__ import annotations

import textwrap
import unicodedata
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from itertools import accumulate

from matplotlib import font_manager
from matplotlib.artist import Artist
from matplotlib.text import Text
from matplotlib.textpath import text_to_path

FONT = "DejaVu Sans"
_MAX_WIDTH = 42
"""The maximum width of a label, in Latin letters."""
_UNUSABLE_FONTS = ("lastresort", "color")
"""Words in the names of fonts that have only placeholders, or color glyphs that matplotlib cannot draw."""


def escape_mathtext(text: str) -> str:
    """Escape dollar signs, because matplotlib typesets the text between two of them as a formula."""
    return text.replace("$", r"\$")


def make_label(text: str) -> str:
    """Return ``text`` as a figure label that matplotlib draws literally, and not as a formula.

    A long text is shortened by leaving out its middle.
    """
    label = "".join(c if c.isprintable() else "?" for c in text)
    if display_width(label) > _MAX_WIDTH:
        head = sum(total <= _MAX_WIDTH // 2 for total in accumulate(map(display_width, label)))
        tail = sum(total < _MAX_WIDTH // 2 for total in accumulate(map(display_width, reversed(label))))
        label = f"{label[:head]}…{label[-tail:]}"
    # Legends hide labels that start with an underscore.
    return (" " if label.startswith("_") else "") + escape_mathtext(label)


def make_unique_labels(names: Sequence[str]) -> list[str]:
    """Return a distinct figure label for each of ``names``. A name may have several lines.

    If two labels would look the same, or if no font can draw a label, the name's position in the list is
    appended, as in ``#3``.
    """
    labels = ["\n".join(map(make_label, name.split("\n"))) for name in names]
    normalized_labels = [" ".join(unicodedata.normalize("NFC", label).split()) for label in labels]
    counts = Counter(normalized_labels)
    return [
        f"{label} #{position}" if counts[normalized] > 1 or not all(map(_find_font_family, label)) else label
        for position, (label, normalized) in enumerate(zip(labels, normalized_labels, strict=True), 1)
    ]


def display_width(text: str) -> int:
    """Return the width of ``text`` in Latin letters. Chinese characters and emoji count twice."""
    return sum(2 if unicodedata.east_asian_width(c) in "WF" else 1 for c in text)


def measure_text(text: str, size: float) -> float:
    """Return the approximate width in inches of one line of ``text``, in a font of ``size`` points."""
    # The font may lack other characters, so digits stand in for them.
    plain = "".join(c if c.isascii() and c.isprintable() else "0" * display_width(c) for c in text)
    font = font_manager.FontProperties(family=[FONT], size=size)
    points, _, _ = text_to_path.get_text_width_height_descent(plain, font, ismath=False)
    return float(points) / 72


def fits_line(text: str, inches: float, size: float) -> bool:
    """Return whether ``text`` is at most ``inches`` wide, and so short that ``make_label`` keeps it whole."""
    return display_width(text) <= _MAX_WIDTH and measure_text(text, size) <= inches


def wrap_text(text: str, inches: float, size: float) -> list[str]:
    """Split ``text`` into lines that are at most ``inches`` wide, in a font of ``size`` points."""
    letters = min(len(text), _MAX_WIDTH) + 1
    while True:
        lines = textwrap.wrap(text, letters)
        if letters == 1 or all(fits_line(line, inches, size) for line in lines):
            return lines
        letters -= 1


def choose_fonts(artist: Artist) -> bool:
    """Add fallback fonts to the texts in a matplotlib ``artist``, for characters that the default font lacks.

    Returns:
        Whether some installed font can draw each of the characters.
    """
    complete = True
    for text in artist.findobj(Text):
        if families := {*map(_find_font_family, text.get_text())} - {FONT}:
            # A browser that draws the text of an SVG needs the generic family at the end.
            text.set_fontfamily([FONT, *sorted(filter(None, families)), "sans-serif"])
            complete &= None not in families
    return complete


@cache
def _find_font_family(character: str) -> str | None:
    """Return the name of a font that has ``character``, or None if there is no such font."""
    if character.isascii() or _has_glyph(FONT, character):
        return FONT
    return next((family for family in _installed_families() if _has_glyph(family, character)), None)


def _has_glyph(family: str, character: str) -> bool:
    try:
        path = font_manager.findfont(font_manager.FontProperties(family=[family]), fallback_to_default=False)
        return bool(font_manager.get_font(path).get_char_index(ord(character)))
    except (OSError, RuntimeError, ValueError):  # The font was removed, or is damaged.
        return False


@cache
def _installed_families() -> list[str]:
    """Return the names of all usable fonts, with the sans-serif ones first."""
    manager = font_manager.fontManager
    # Matplotlib caches its list of fonts and does not notice fonts that were installed later.
    for path in sorted({*font_manager.findSystemFonts()} - {font.fname for font in manager.ttflist}):
        with suppress(OSError, RuntimeError, ValueError):  # Matplotlib cannot read every kind of font.
            manager.addfont(path)
    names = {font.name for font in manager.ttflist if font.style == "normal" and font.weight == 400}
    usable = [
        name for name in names if not any(word in name.lower().replace(" ", "") for word in _UNUSABLE_FONTS)
    ]
    return sorted(usable, key=lambda name: ("Sans" not in name, name))
